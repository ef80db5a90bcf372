-- script: lock-redis/evict
-- Takes a key from its holder, and leaves it to nobody until the lease ends or the holder releases it. The holder
-- believes in its hold for no longer than that, so no two clients hold the key.
--
-- KEYS[1] the lock   ARGV[1] the holder's owner id   ARGV[2] the id of nobody; see `LockHolder::nobody`
-- Optional: KEYS[2] the record of the eviction   ARGV[3] its text   ARGV[4] for how many ms it is stored
--
-- Returns 1 if the holder has lost the key by this request or an earlier copy of it, else 0. Works even if the memory
-- is full.
local lock, record, holder, nobody = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local held = redis.call('GET', lock)
local owner = held and string.sub(held, 1, 33)
if owner ~= holder .. ':' and owner ~= nobody .. ':' then
  return 0
end
local left = redis.call('PTTL', lock)
-- PTTL is -1 if the key's expiry was removed. The holder's lease is then unknown, but no lease exceeds a day.
-- PTTL is 0 in the last millisecond of a lease, and SET does not accept an expiry of 0.
left = left == -1 and 86400000 or math.max(left, 1)
-- This write needs no memory, and after it Redis does not reject the others if its memory is full.
redis.call('PEXPIRE', lock, left)
redis.call('SET', lock, nobody .. string.sub(held, 33), 'PX', left)
if record then
  redis.call('SET', record, ARGV[3], 'PX', ARGV[4])
end
return 1
