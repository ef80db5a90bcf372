-- script: lock-redis/read
-- Reads what is kept under several names of one slot.
--
-- KEYS the names
--
-- Returns the value of each name, or nil if the name has none.
return redis.call('MGET', unpack(KEYS))
