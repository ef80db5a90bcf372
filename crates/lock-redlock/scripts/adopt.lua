-- script: lock-redlock/adopt
-- Takes over the copy of a hold: gives the copy a lease, if its slot is open in the epoch for which the copy was made.
-- If the hold has a lease already, prolongs that. Never creates a hold.
--
-- KEYS[1] the lock   KEYS[2] what this server remembers; see check_metadata.lua
-- ARGV[1] owner id   ARGV[2] TTL in ms   ARGV[3] epoch   ARGV[4] register of the slot; see prepare.lua
--
-- Returns {"yes", ""}, {"none", ""} if this server has no such hold of the owner, {"closed", ""} if this server does
-- not know that the slot is open in that epoch, or {"forgot", mark or ""} if this server has no vote.
local lock, memory, claim, ttl, epoch, register = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local floor, forgot, accepted, learned = unpack(redis.call('HMGET', memory, 'floor', 'forgot',
  register .. ' accepted', register .. ' learned'))
if forgot or not floor then
  return {'forgot', forgot or ''}
end
local held = redis.call('GET', lock)
if not held or string.sub(held, 1, 32) ~= claim then
  return {'none', ''}
end
local hold, copied_for, plus = string.match(held, '^(%x+:%d+@%d+)=(%d+):[^+]*(%+?)$')
if not hold then
  redis.call('PEXPIRE', lock, ttl)
  return {'yes', ''}
end
local open = 'open ' .. epoch
for _, proposal in ipairs({accepted or '', learned or ''}) do
  if string.match(proposal, '^%S+ (.*)$') ~= open then
    return {'closed', ''}
  end
end
if copied_for ~= epoch then
  return {'none', ''}
end
redis.call('SET', lock, hold .. plus, 'PX', ttl)
return {'yes', ''}
