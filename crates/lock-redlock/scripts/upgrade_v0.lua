-- script: lock-redlock/upgrade_v0
-- Carries over the newest token from storage format 0 (version f3d1101). Clients of that version can get votes here as
-- long as their metadata has a "ttl" field, which an operator has to delete.
--
-- KEYS[1] this server's metadata; see check_metadata.lua   KEYS[2] its metadata in format 0
--
-- Returns the value of that "ttl" field in ms, or 0 if it doesn't exist.
local metadata, v0_metadata = KEYS[1], KEYS[2]
local fields = redis.call('HGETALL', v0_metadata)
local newest, ttl = 0, 0
for i = 1, #fields, 2 do
  if fields[i] == 'ttl' then
    ttl = tonumber(fields[i + 1])
  elseif fields[i] ~= 'run' then
    newest = math.max(newest, tonumber(fields[i + 1]))
  end
end
if ttl == 0 and newest > 0 then
  -- Store it as an ordinary counter, because a server that gets its vote starts from the largest of all counters.
  redis.call('HSET', metadata, v0_metadata, string.format('%.0f', newest))
end
return ttl
