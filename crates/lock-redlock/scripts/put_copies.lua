-- script: lock-redlock/put_copies
-- Writes copies of holds, if the slot is being prepared here. A copy has no TTL.
--
-- KEYS[1] what this server remembers; see check_metadata.lua   KEYS[2...] the locks
-- ARGV[1] register of the slot; see prepare.lua   ARGV[2] the value that the register must have
-- ARGV[3...] the copy for each lock
--
-- Returns {"yes", ""}, {"closed", ""} if this server does not know that the slot is being prepared, or {"forgot", mark
-- or ""} if this server has no vote.
local memory, register, expected = KEYS[1], ARGV[1], ARGV[2]
local floor, forgot, accepted, learned = unpack(redis.call('HMGET', memory, 'floor', 'forgot',
  register .. ' accepted', register .. ' learned'))
if forgot or not floor then
  return {'forgot', forgot or ''}
end
for _, proposal in ipairs({accepted or '', learned or ''}) do
  if string.match(proposal, '^%S+ (.*)$') ~= expected then
    return {'closed', ''}
  end
end
for i = 2, #KEYS do
  redis.call('SET', KEYS[i], ARGV[i + 1])
end
return {'yes', ''}
