-- script: lock-setnx/renew_shared
-- Renews the leases of readers that still hold their keys. Never creates anything. See readers.lua.
--
-- KEYS for each claim, the lock and its readers
-- ARGV[1] TTL in ms, or "" to check the leases without renewing them   ARGV[2...] "<owner ID>:<token>" of each claim
--
-- Returns for each claim 1 if it holds its key, else 0. Works even if the memory is full.
local ttl, results = ARGV[1], {}
-- include readers.lua

-- Removes nothing, but fails on a replica. After this write, Redis does not reject the others if its memory is full.
redis.call('ZREM', KEYS[2], '')
for i = 1, #ARGV - 1 do
  local lock, readers = KEYS[2 * i - 1], KEYS[2 * i]
  local kind, token = parse(redis.call('GET', lock))
  local member = kind == GROUP and string.sub(ARGV[i + 1], 34) == token and ARGV[i + 1]
  results[i] = member and expiry(readers, member) > now and 1 or 0
  if results[i] == 1 and ttl ~= '' then
    extend(lock, readers, member, ttl)
  end
end
return results
