-- script: lock-redlock/release
-- Removes a claim's vote, queue position and reservation from this server. If the key is then free, it is reserved for
-- the first waiter. Another claim's vote is never removed.
--
-- KEYS[1] the lock   KEYS[2] the queue; see queue.lua
-- ARGV[1] owner ID   ARGV[2] the suffix of the claim's queue member, if it may be queued
--
-- Returns 1 if the key was freed, 8 if it was freed after the claim had been evicted, 0 if the claim did not have the
-- vote, plus 2 if the key is now reserved for a waiter. Works even if the server is out of memory.
local lock, queue, claim, suffix = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local value = redis.call('GET', lock)
local is_owner = value and string.sub(value, 1, 32) == claim
if is_owner then
  redis.call('DEL', lock)
  if string.sub(value, -1) ~= '+' then
    return 1
  end
end
-- After an eviction, the key only stays locked until the claim has stopped using it; see evict.lua.
local is_evicted = value and not is_owner and string.sub(value, 1, 33) == '000000000000' .. string.sub(claim, 13) .. ':'
if is_evicted then
  redis.call('DEL', lock)
end
-- include queue.lua
local now, member = clock(), suffix and claim .. suffix
if member then
  local polling_member = claim .. '?'
  local first = value and not is_owner and not is_evicted and redis.pcall('ZRANGE', queue, 0, 0)[1]
  redis.pcall('ZREM', queue, member, '~' .. member, polling_member, '~' .. polling_member)
  -- The waiter that leaves may have been the only one that knew when the current lease expires.
  if first == member or first == polling_member then
    wake_first(lock, queue)
  end
end
local freed = is_owner and 1 or is_evicted and 8 or 0
return (freed > 0 or not value) and reserve_next(lock, queue, now, member) and freed + 2 or freed
