-- script: lock-setnx/reserve_next
-- Reserves a free key for the next waiter, after the previous reservation has expired unused.
--
-- KEYS[1] the lock   KEYS[2] the queue
--
-- Returns 1 if the key was reserved, else 0.
local lock, queue = KEYS[1], KEYS[2]
-- include queue.lua
return redis.call('EXISTS', lock) == 0 and reserve_next(lock, queue) and 1 or 0
