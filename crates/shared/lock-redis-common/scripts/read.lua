-- script: lock-redis-common/read
-- Reads several keys of one hash slot.
--
-- KEYS the keys to read
--
-- Returns the value of each key, or nil if it doesn't exist.
return redis.call('MGET', unpack(KEYS))
