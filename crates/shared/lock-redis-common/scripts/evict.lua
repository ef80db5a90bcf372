-- script: lock-redis-common/evict
-- Evicts a holder. The key stays locked under a placeholder owner until the lease expires or the holder releases it.
-- The holder can't consider the lock held for longer than that, so the key never has two holders.
--
-- KEYS[1] the lock   ARGV[1] the holder's owner ID   ARGV[2] the placeholder; see `LockHolder::placeholder_owner`
-- Optional: KEYS[2] the record of the eviction   ARGV[3] its text   ARGV[4] for how many ms it is stored
--           ARGV[5] the holder's token, if its owner ID can repeat, or else ""
--
-- Returns 1 if this request or an earlier attempt evicted the holder, else 0. Works even if the memory is full.
local lock, record, holder, placeholder = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local held = redis.call('GET', lock)
local owner = held and string.sub(held, 1, 33)
if owner ~= holder .. ':' and owner ~= placeholder .. ':' then
  return 0
elseif (ARGV[5] or '') ~= '' and string.match(held, '^%d+', 34) ~= ARGV[5] then
  return 0
end
local remaining = redis.call('PTTL', lock)
-- PTTL is -1 if the key's expiry was removed. The holder's lease is then unknown, but no lease exceeds a day.
-- PTTL is 0 in the last millisecond of a lease, and SET does not accept an expiry of 0.
remaining = remaining == -1 and 86400000 or math.max(remaining, 1)
-- This write needs no memory, and after it Redis does not reject the others if its memory is full.
redis.call('PEXPIRE', lock, remaining)
redis.call('SET', lock, placeholder .. string.sub(held, 33), 'PX', remaining)
if record then
  redis.call('SET', record, ARGV[3], 'PX', ARGV[4])
end
return 1
