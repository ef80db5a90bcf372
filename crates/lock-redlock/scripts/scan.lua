-- script: lock-redlock/scan
-- Lists one page of locks with their values.
--
-- KEYS[1] this server's metadata; see check_metadata.lua
-- ARGV[1] the name of a lock, or a pattern of names
-- ARGV[2] "name" for the lock of that name, "all" for all locks that match the pattern, or "copies" for the copied
--         locks among them
-- ARGV[3] the cursor: "0" at first, and then "<SCAN cursor>@<run ID>". A restarted server scans in a different order,
--         so the listing starts over if the run ID has changed
--
-- Returns {"yes", the next cursor or "0" after the last page, {name, value, ...}}, or {"forgot", loss ID or "", {}} if
-- this server has no vote.
local metadata, pattern, filter, cursor = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local floor, loss_id = unpack(redis.call('HMGET', metadata, 'floor', 'forgot'))
if loss_id or not floor then
  return {'forgot', loss_id or '', {}}
end
local next, names = '0', {pattern}
if filter ~= 'name' then
  local run = string.match(redis.call('INFO', 'server'), 'run_id:%x+')
  local position, cursor_run = string.match(cursor, '^(%d+)@(.*)')
  next, names = unpack(redis.call('SCAN', cursor_run == run and position or '0', 'MATCH', pattern, 'COUNT', 1000))
  next = next == '0' and '0' or next .. '@' .. run
end
local found = {}
for _, name in ipairs(names) do
  -- The name of a queue has "#" after the brace, not a colon.
  local value = string.find(name, '}:', 1, true) and redis.call('GET', name)
  if value and (filter ~= 'copies' or string.find(value, '=', 1, true)) then
    found[#found + 1] = name
    found[#found + 1] = value
  end
end
return {'yes', next, found}
