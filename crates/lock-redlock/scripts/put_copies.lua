-- script: lock-redlock/put_copies
-- Stores copied locks, if the slot is being prepared here. A copy has no TTL.
--
-- KEYS[1] this server's metadata; see check_metadata.lua   KEYS[2...] the locks
-- ARGV[1] register of the slot; see prepare.lua   ARGV[2] the value that the register must have
-- ARGV[3...] the copy for each lock
--
-- Returns {"yes", ""}, {"closed", ""} if this server doesn't know that the slot is being prepared, or
-- {"forgot", loss ID or ""} if this server has no vote.
local metadata, register, expected = KEYS[1], ARGV[1], ARGV[2]
local floor, loss_id, accepted, learned = unpack(redis.call('HMGET', metadata, 'floor', 'forgot',
  register .. ' accepted', register .. ' learned'))
if loss_id or not floor then
  return {'forgot', loss_id or ''}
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
