-- script: lock-redlock/adopt
-- Adopts a copied lock by giving it a lease, if its slot is open in the epoch for which it was copied. If the lock
-- already has a lease, this renews it. It never creates a lock.
--
-- KEYS[1] the lock   KEYS[2] this server's metadata; see check_metadata.lua
-- ARGV[1] owner ID   ARGV[2] TTL in ms   ARGV[3] epoch   ARGV[4] register of the slot; see prepare.lua
--
-- Returns {"yes", ""}, {"none", ""} if the owner has no such lock here, {"closed", ""} if this server doesn't know that
-- the slot is open in that epoch, or {"forgot", loss ID or ""} if this server has no vote.
local lock, metadata, claim, ttl, epoch, register = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local floor, loss_id, accepted, learned = unpack(redis.call('HMGET', metadata, 'floor', 'forgot',
  register .. ' accepted', register .. ' learned'))
if loss_id or not floor then
  return {'forgot', loss_id or ''}
end
local value = redis.call('GET', lock)
if not value or string.sub(value, 1, 32) ~= claim then
  return {'none', ''}
end
local hold, copy_epoch, waiter_flag = string.match(value, '^(%x+:%d+@%d+)=(%d+):[^+]*(%+?)$')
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
if copy_epoch ~= epoch then
  return {'none', ''}
end
redis.call('SET', lock, hold .. waiter_flag, 'PX', ttl)
return {'yes', ''}
