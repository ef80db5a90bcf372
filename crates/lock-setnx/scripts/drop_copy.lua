-- script: lock-setnx/drop_copy
-- Deletes a migrated copy that was not adopted, and reserves the key for the first waiter.
--
-- KEYS[1] the lock   KEYS[2] the queue   ARGV[1] the copy; see put_copies.lua
--
-- Returns 2 if the key was reserved for a waiter, 1 if the key was freed, 0 if the lock is not this copy. Works even if
-- the memory is full.
local lock, queue, copy = KEYS[1], KEYS[2], ARGV[1]
local held = redis.call('GET', lock)
if held == copy .. '+' then
  -- include queue.lua
  if reserve_next(lock, queue) then
    return 2
  end
elseif held ~= copy then
  return 0
end
redis.call('DEL', lock)
return 1
