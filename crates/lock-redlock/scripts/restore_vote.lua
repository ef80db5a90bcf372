-- script: lock-redlock/restore_vote
-- Tells a server that forgot its votes what the other servers know, and gives the vote back.
--
-- KEYS[1] what this server remembers; see check_metadata.lua
-- ARGV[1] the mark that was seen before the others were asked   ARGV[2] the newest token that any of them knows
-- ARGV[3] the longest TTL in ms that any of them knows   ARGV[4...] fields of registers, each followed by the content
--
-- Returns 1 if the server has its vote, 0 if the server forgot once more meanwhile.
local memory, mark, newest, longest = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local floor, forgot = unpack(redis.call('HMGET', memory, 'floor', 'forgot'))
if floor and not forgot then
  return 1
end
if forgot ~= mark then
  return 0
end
-- The loaded registers may be older than the last promises of this server.
local fields = redis.call('HGETALL', memory)
for i = 1, #fields, 2 do
  if string.find(fields[i], ' ', 1, true) then
    redis.call('HDEL', memory, fields[i])
  end
end
redis.call('HSET', memory, 'floor', newest, 'ttl', longest, unpack(ARGV, 4))
redis.call('HDEL', memory, 'forgot')
return 1
