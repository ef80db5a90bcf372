-- script: lock-sim/leave
-- Deletes an entry, and records its owner ID so that delayed requests are rejected.
--
-- KEYS[1] the queue   ARGV[1] owner id   ARGV[2] the name of the entry
redis.call('ZADD', 'undone', 0, ARGV[1])
return redis.call('ZREM', KEYS[1], ARGV[2])
