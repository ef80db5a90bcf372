-- script: lock-redlock/learn
-- Learns the proposals that were agreed on, and also accepts each of them unless a larger ballot was promised; see
-- prepare.lua.
--
-- KEYS[1] this server's metadata; see check_metadata.lua
-- ARGV    register, ballot and value of each proposal
--
-- Returns {"yes", ""}, or {"forgot", loss ID or ""} if this server has no vote.
local metadata = KEYS[1]
local floor, loss_id = unpack(redis.call('HMGET', metadata, 'floor', 'forgot'))
if loss_id or not floor then
  return {'forgot', loss_id or ''}
end
for i = 1, #ARGV, 3 do
  local register, ballot, proposal = ARGV[i], ARGV[i + 1], ARGV[i + 1] .. ' ' .. ARGV[i + 2]
  local promised, learned = unpack(redis.call('HMGET', metadata, register .. ' promised', register .. ' learned'))
  if not promised or promised <= ballot then
    redis.call('HSET', metadata, register .. ' promised', ballot, register .. ' accepted', proposal)
  end
  if not learned or learned < proposal then
    redis.call('HSET', metadata, register .. ' learned', proposal)
  end
end
return {'yes', ''}
