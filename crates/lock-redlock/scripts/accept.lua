-- script: lock-redlock/accept
-- Accepts a proposal, unless this server has promised a larger ballot; see prepare.lua.
--
-- KEYS[1] this server's metadata; see check_metadata.lua
-- ARGV[1] register   ARGV[2] ballot   ARGV[3] value
--
-- Returns {"yes", ""}, {"outbid", the promised ballot}, or {"forgot", loss ID or ""} if this server has no vote.
local metadata, register, ballot, value = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local floor, loss_id, promised = unpack(redis.call('HMGET', metadata, 'floor', 'forgot', register .. ' promised'))
if loss_id or not floor then
  return {'forgot', loss_id or ''}
end
if promised and promised > ballot then
  return {'outbid', promised}
end
redis.call('HSET', metadata, register .. ' promised', ballot, register .. ' accepted', ballot .. ' ' .. value)
return {'yes', ''}
