-- script: lock-redlock/registers
-- Returns this server's state of one register, or of all registers; see prepare.lua.
--
-- KEYS[1] this server's metadata; see check_metadata.lua
-- ARGV[1] register, or "" for all
--
-- Returns {"yes", "", {register, promised, accepted, learned, ...}}, where "=" replaces a learned proposal that
-- equals the accepted proposal; or {"forgot", loss ID or "", {}} if this server has no vote.
local metadata, requested = KEYS[1], ARGV[1]
local floor, loss_id = unpack(redis.call('HMGET', metadata, 'floor', 'forgot'))
if loss_id or not floor then
  return {'forgot', loss_id or '', {}}
end
local registers = {}
if requested == '' then
  local fields = redis.call('HGETALL', metadata)
  for i = 1, #fields, 2 do
    local register, part = string.match(fields[i], '^(%w+) (%w+)$')
    if register then
      registers[register] = registers[register] or {}
      registers[register][part] = fields[i + 1]
    end
  end
else
  local promised, accepted, learned = unpack(redis.call('HMGET', metadata, requested .. ' promised',
    requested .. ' accepted', requested .. ' learned'))
  if promised then
    registers[requested] = {promised = promised, accepted = accepted or nil, learned = learned or nil}
  end
end
local response = {}
for register, state in pairs(registers) do
  local learned = state.learned or ''
  if learned ~= '' and learned == state.accepted then
    learned = '='
  end
  for _, text in ipairs({register, state.promised or '', state.accepted or '', learned}) do
    response[#response + 1] = text
  end
end
return {'yes', '', response}
