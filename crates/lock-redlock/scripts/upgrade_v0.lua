-- script: lock-redlock/upgrade_v0
-- Goes on with the newest token that f3d1101 knew here. Its programs have votes here as long as what it remembered has
-- a "ttl", which an operator takes away.
--
-- KEYS[1] what this server remembers; see check_metadata.lua   KEYS[2] what it remembered then
--
-- Returns the longest TTL of then in ms as long as that is there; else 0.
local memory, before = KEYS[1], KEYS[2]
local known = redis.call('HGETALL', before)
local newest, ttl = 0, 0
for i = 1, #known, 2 do
  if known[i] == 'ttl' then
    ttl = tonumber(known[i + 1])
  elseif known[i] ~= 'run' then
    newest = math.max(newest, tonumber(known[i + 1]))
  end
end
if ttl == 0 and newest > 0 then
  -- A counter like any other: a server is given its vote with the largest of all.
  redis.call('HSET', memory, before, string.format('%.0f', newest))
end
return ttl
