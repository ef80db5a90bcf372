-- script: lock-setnx/cluster_id
-- Returns the identity of the server, which never changes.
--
-- KEYS[1] the identity   ARGV[1] the identity to store if the server doesn't have one yet
local identity, new = KEYS[1], ARGV[1]
redis.call('SET', identity, new, 'NX')
return redis.call('GET', identity)
