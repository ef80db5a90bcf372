-- script: lock-redis-common/plain
-- Acquires, verifies or releases a lock that is a string with a TTL, as other libraries store it. This is one script,
-- so that a server that runs a delayed acquire also knows the release that follows it.
--
-- KEYS[1] the lock   ARGV[1] TTL in ms   ARGV[2] the claim's value   ARGV[3] acquire, verify or release
--
-- Returns 1 if the claim holds the key, or held it until this release, and otherwise 0. Instead of 0, an acquire
-- returns 2 if the key has no TTL, and 3 if it is not a string.
local lock, ttl, value, action = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
-- GET comes first, so that a user who isn't allowed to run it can't create a lock.
local held = redis.pcall('GET', lock)
if type(held) == 'table' then
  if not string.find(held.err, '^WRONGTYPE') then
    return redis.call('GET', lock) -- raises the error with its line number
  end
  return action == 'acquire' and 3 or 0
elseif held ~= value then
  if action ~= 'acquire' then
    return 0
  elseif redis.call('SET', lock, value, 'NX', 'PX', ttl) then
    return 1
  end
  return redis.pcall('PTTL', lock) == -1 and 2 or 0
elseif action == 'release' then
  return redis.call('DEL', lock)
end
-- Changes nothing, but fails on a replica, whose data may be stale.
local written = redis.pcall('SET', lock, '', 'NX')
return type(written) == 'table' and string.find(written.err or '', 'READONLY', 1, true) and written or 1
