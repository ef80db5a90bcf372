-- script: lock-redlock/scan
-- Lists locks with their values, some with each call.
--
-- KEYS[1] what this server remembers; see check_metadata.lua
-- ARGV[1] the name of a lock, or a pattern of names
-- ARGV[2] "name" for the lock of that name, "all" for all locks that match the pattern, "copies" for the copies of
--         holds among them
-- ARGV[3] the cursor, "0" at first: "<cursor of SCAN>@<run id>", since a restarted server has another order. The list
--         then begins anew
--
-- Returns {"yes", the next cursor, "0" at the end, {name, value, ...}}, or {"forgot", mark or "", {}} if this server
-- has no vote.
local memory, pattern, wanted, cursor = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local floor, forgot = unpack(redis.call('HMGET', memory, 'floor', 'forgot'))
if forgot or not floor then
  return {'forgot', forgot or '', {}}
end
local next, names = '0', {pattern}
if wanted ~= 'name' then
  local run = string.match(redis.call('INFO', 'server'), 'run_id:%x+')
  local place, of = string.match(cursor, '^(%d+)@(.*)')
  next, names = unpack(redis.call('SCAN', of == run and place or '0', 'MATCH', pattern, 'COUNT', 1000))
  next = next == '0' and '0' or next .. '@' .. run
end
local found = {}
for _, name in ipairs(names) do
  -- The name of a queue has "#" after the brace, not a colon.
  local held = string.find(name, '}:', 1, true) and redis.call('GET', name)
  if held and (wanted ~= 'copies' or string.find(held, '=', 1, true)) then
    found[#found + 1] = name
    found[#found + 1] = held
  end
end
return {'yes', next, found}
