-- script: lock-redlock/reserve_next
-- Reserves a free key for the next waiter, after the previous waiter has let its reservation expire.
--
-- KEYS[1] the lock   KEYS[2] the queue; see queue.lua
--
-- Returns 1 if the key is reserved for a waiter now, else 0.
local lock, queue = KEYS[1], KEYS[2]
-- include queue.lua
return redis.call('EXISTS', lock) == 0 and reserve_next(lock, queue, clock()) and 1 or 0
