-- script: lock-redlock/reject_delayed
-- Prepended to release.lua if a claim's vote requests may still arrive after its cleanup. Raises the token counter so
-- that acquire.lua rejects them, as if this server had already granted and released each one.
--
-- KEYS[3] this server's metadata; see check_metadata.lua
-- ARGV[3] the metadata field of the lock's token counter   ARGV[4] an upper bound for the tokens of those requests
local metadata, field, max_token = KEYS[3], ARGV[3], ARGV[4]
local floor, counter = unpack(redis.call('HMGET', metadata, 'floor', field))
local current = math.max(tonumber(floor or 0), tonumber(counter or 0))
-- A holder can also get a vote by sending back the current counter, so the counter must always change.
-- That includes a server that is out of memory, which may have room again when the delayed request arrives. HDEL needs
-- no memory, and after a script's first write, Redis no longer rejects commands for being out of memory.
redis.pcall('HDEL', metadata, '')
redis.pcall('HSET', metadata, field, string.format('%.0f', math.max(current + 1, tonumber(max_token))))
