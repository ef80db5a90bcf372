-- script: lock-redlock/drop_copy
-- Deletes a copied lock if it is unchanged, and reserves the key for the first waiter.
--
-- KEYS[1] the lock   KEYS[2] the queue; see queue.lua
-- ARGV[1] "<owner ID>:<token>@<epoch>"   ARGV[2] label
--
-- Returns 1 if the copy was deleted, 3 if the key was also reserved for a waiter, 0 if the copy is not here. Works even
-- if the server is out of memory.
local lock, queue, copied, copied_label = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local value = redis.call('GET', lock)
local hold, label, waiter_flag = string.match(value or '', '^(%x+:%d+@%d+)=%d+:([^+]*)(%+?)$')
if hold ~= copied or label ~= copied_label then
  return 0
end
redis.call('DEL', lock)
if waiter_flag == '+' then
  -- include queue.lua
  if reserve_next(lock, queue, clock()) then
    return 3
  end
end
return 1
