-- script: lock-redlock/learn
-- Learns the proposals that were agreed on, and also accepts each of them unless a larger ballot was promised; see
-- prepare.lua.
--
-- KEYS[1] what this server remembers; see check_metadata.lua
-- ARGV    register, ballot and value of each proposal
--
-- Returns {"yes", ""}, or {"forgot", mark or ""} if this server has no vote.
local memory = KEYS[1]
local floor, forgot = unpack(redis.call('HMGET', memory, 'floor', 'forgot'))
if forgot or not floor then
  return {'forgot', forgot or ''}
end
for i = 1, #ARGV, 3 do
  local register, ballot, proposal = ARGV[i], ARGV[i + 1], ARGV[i + 1] .. ' ' .. ARGV[i + 2]
  local promised, learned = unpack(redis.call('HMGET', memory, register .. ' promised', register .. ' learned'))
  if not promised or promised <= ballot then
    redis.call('HSET', memory, register .. ' promised', ballot, register .. ' accepted', proposal)
  end
  if not learned or learned < proposal then
    redis.call('HSET', memory, register .. ' learned', proposal)
  end
end
return {'yes', ''}
