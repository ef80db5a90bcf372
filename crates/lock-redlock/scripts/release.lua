-- script: lock-redlock/release
-- Ends a claim at this server: the claim loses its vote and its place in the queue, and the reservation if the claim is
-- next. If the key is free then, the key is reserved for the first waiter. The vote of another claim stays.
--
-- KEYS[1] the lock   KEYS[2] the queue; see queue.lua
-- ARGV[1] owner id   ARGV[2] what follows the owner id in the queue, if the claim may have a place there
--
-- Returns 1 if the key was freed, 8 if it was freed after the claim had been evicted, 0 if the claim did not have the
-- vote, and 2 more if the key is reserved for a waiter now. Works even if the server's memory is full.
local lock, queue, claim, place = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local held = redis.call('GET', lock)
local own = held and string.sub(held, 1, 32) == claim
if own then
  redis.call('DEL', lock)
  if string.sub(held, -1) ~= '+' then
    return 1
  end
end
-- After an eviction, the key only stays locked until the claim has stopped using it; see evict.lua.
local is_evicted = held and not own and string.sub(held, 1, 33) == '000000000000' .. string.sub(claim, 13) .. ':'
if is_evicted then
  redis.call('DEL', lock)
end
-- include queue.lua
local now, member = clock(), place and claim .. place
if member then
  local untold = claim .. '?'
  local first = held and not own and not is_evicted and redis.pcall('ZRANGE', queue, 0, 0)[1]
  redis.pcall('ZREM', queue, member, '~' .. member, untold, '~' .. untold)
  -- The waiter that leaves may have been the only one that knew when the current lease expires.
  if first == member or first == untold then
    wake_first(lock, queue)
  end
end
local freed = own and 1 or is_evicted and 8 or 0
return (freed > 0 or not held) and hand_on(lock, queue, now, member) and freed + 2 or freed
