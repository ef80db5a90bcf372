-- script: lock-redlock/prepare
-- Promises to accept no proposal with a smaller ballot, and returns the proposal that this server accepted last.
--
-- A register has three fields in what this server remembers. All ballots have the same width, so they compare as text.
--   <register> promised   the largest ballot that this server has promised to, or accepted
--   <register> accepted   the proposal "<ballot> <value>" that this server accepted last: agreed on, if a majority
--                         accepted the same
--   <register> learned    the newest proposal "<ballot> <value>" of which this server was told that it was agreed on
--
-- KEYS[1] what this server remembers; see check_metadata.lua
-- ARGV[1] register   ARGV[2] ballot
--
-- Returns {"yes", the accepted proposal or ""}, {"outbid", the promised ballot} if that is larger, or {"forgot", mark
-- or ""} if this server has no vote.
local memory, register, ballot = KEYS[1], ARGV[1], ARGV[2]
local floor, forgot, promised, accepted = unpack(redis.call('HMGET', memory, 'floor', 'forgot',
  register .. ' promised', register .. ' accepted'))
if forgot or not floor then
  return {'forgot', forgot or ''}
end
if promised and promised > ballot then
  return {'outbid', promised}
end
redis.call('HSET', memory, register .. ' promised', ballot)
return {'yes', accepted or ''}
