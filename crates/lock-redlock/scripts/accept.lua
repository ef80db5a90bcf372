-- script: lock-redlock/accept
-- Accepts a proposal, unless this server has promised a larger ballot; see prepare.lua.
--
-- KEYS[1] what this server remembers; see check_metadata.lua
-- ARGV[1] register   ARGV[2] ballot   ARGV[3] value
--
-- Returns {"yes", ""}, {"outbid", the promised ballot}, or {"forgot", mark or ""} if this server has no vote.
local memory, register, ballot, value = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local floor, forgot, promised = unpack(redis.call('HMGET', memory, 'floor', 'forgot', register .. ' promised'))
if forgot or not floor then
  return {'forgot', forgot or ''}
end
if promised and promised > ballot then
  return {'outbid', promised}
end
redis.call('HSET', memory, register .. ' promised', ballot, register .. ' accepted', ballot .. ' ' .. value)
return {'yes', ''}
