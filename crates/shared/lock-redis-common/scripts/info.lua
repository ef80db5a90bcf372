-- script: lock-redis-common/info
-- Returns the server's INFO response. On Redis Cluster, KEYS[1] selects the node.
return redis.call('INFO')
