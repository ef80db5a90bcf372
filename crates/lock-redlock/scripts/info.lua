-- script: lock-redlock/info
-- Returns the server's INFO response, for a client that has skipped the handshake.
return redis.call('INFO')
