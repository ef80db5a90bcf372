-- script: lock-redlock/reject_delayed
-- Stands before release.lua where requests for this server's vote may still arrive after the end of their claim. Has
-- acquire.lua refuse them, as if the server had voted for each of them and taken the vote back.
--
-- KEYS[3] what this server remembers; see check_metadata.lua
-- ARGV[3] the field of the lock's fence counter   ARGV[4] a token that is as new as those of the requests
local memory, field, newest = KEYS[3], ARGV[3], ARGV[4]
local floor, counter = unpack(redis.call('HMGET', memory, 'floor', field))
local known = math.max(tonumber(floor or 0), tonumber(counter or 0))
-- A claim that has a majority is also given a vote for sending back the newest token, so that token always changes.
-- A full memory may have room again for the late request. HDEL needs none, and after this first write Redis refuses
-- nothing for lack of it.
redis.pcall('HDEL', memory, '')
redis.pcall('HSET', memory, field, string.format('%.0f', math.max(known + 1, tonumber(newest))))
