-- script: lock-redlock/prepare
-- Promises to accept no proposal with a smaller ballot, and returns the proposal that this server accepted last.
--
-- A register has three fields in the metadata. All ballots have the same width, so they can be compared as text.
--   <register> promised   the largest ballot that this server has promised or accepted
--   <register> accepted   the last proposal "<ballot> <value>" that this server accepted; it is agreed on if a majority
--                         accepted the same one
--   <register> learned    the newest proposal "<ballot> <value>" that this server knows to be agreed on
--
-- KEYS[1] this server's metadata; see check_metadata.lua
-- ARGV[1] register   ARGV[2] ballot
--
-- Returns {"yes", the accepted proposal or ""}, {"outbid", the promised ballot} if that is larger, or
-- {"forgot", loss ID or ""} if this server has no vote.
local metadata, register, ballot = KEYS[1], ARGV[1], ARGV[2]
local floor, loss_id, promised, accepted = unpack(redis.call('HMGET', metadata, 'floor', 'forgot',
  register .. ' promised', register .. ' accepted'))
if loss_id or not floor then
  return {'forgot', loss_id or ''}
end
if promised and promised > ballot then
  return {'outbid', promised}
end
redis.call('HSET', metadata, register .. ' promised', ballot)
return {'yes', accepted or ''}
