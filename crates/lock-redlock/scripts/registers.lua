-- script: lock-redlock/registers
-- Returns what this server knows of a register, or of all registers; see prepare.lua.
--
-- KEYS[1] what this server remembers; see check_metadata.lua
-- ARGV[1] register, or "" for all
--
-- Returns {"yes", "", {register, promised, accepted, learned, ...}}, where "=" stands for a learned proposal that
-- equals the accepted proposal; or {"forgot", mark or "", {}} if this server has no vote.
local memory, asked = KEYS[1], ARGV[1]
local floor, forgot = unpack(redis.call('HMGET', memory, 'floor', 'forgot'))
if forgot or not floor then
  return {'forgot', forgot or '', {}}
end
local registers = {}
if asked == '' then
  local fields = redis.call('HGETALL', memory)
  for i = 1, #fields, 2 do
    local register, what = string.match(fields[i], '^(%w+) (%w+)$')
    if register then
      registers[register] = registers[register] or {}
      registers[register][what] = fields[i + 1]
    end
  end
else
  local promised, accepted, learned = unpack(redis.call('HMGET', memory, asked .. ' promised',
    asked .. ' accepted', asked .. ' learned'))
  if promised then
    registers[asked] = {promised = promised, accepted = accepted or nil, learned = learned or nil}
  end
end
local told = {}
for register, of in pairs(registers) do
  local learned = of.learned or ''
  if learned ~= '' and learned == of.accepted then
    learned = '='
  end
  for _, text in ipairs({register, of.promised or '', of.accepted or '', learned}) do
    told[#told + 1] = text
  end
end
return {'yes', '', told}
