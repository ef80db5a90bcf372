-- script: lock-redlock/drop_copy
-- Deletes the copy of a hold, if the copy is unchanged, and reserves the key for the first waiter.
--
-- KEYS[1] the lock   KEYS[2] the queue; see queue.lua
-- ARGV[1] "<owner id>:<token>@<epoch>"   ARGV[2] label
--
-- Returns 1 if the copy was deleted, 3 if the key was also reserved for a waiter, 0 if the copy is not here. Works even
-- if the memory is full.
local lock, queue, copied, copied_label = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local held = redis.call('GET', lock)
local hold, label, plus = string.match(held or '', '^(%x+:%d+@%d+)=%d+:([^+]*)(%+?)$')
if hold ~= copied or label ~= copied_label then
  return 0
end
redis.call('DEL', lock)
if plus == '+' then
  -- include queue.lua
  if hand_on(lock, queue, clock()) then
    return 3
  end
end
return 1
