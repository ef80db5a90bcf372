-- script: lock-redis/holders
-- Tells of locks that are held: of those that are named, or of some of all with each call.
--
-- KEYS the locks; or a name whose server is asked
-- ARGV[1] for all locks, a pattern of names
-- ARGV[2] the cursor, "0" at first: "<cursor of SCAN>@<run id>", since a restarted server has another order. The list
--         then begins anew
--
-- Returns the next cursor, "0" at the end, and the run id; then the name, the value, the ms until the lease ends and
-- the number of waiters of each lock. Both numbers are below 0 if there is none to tell. For a shared lock, the
-- number of waiters is followed by " <number of readers> <owner id of one reader>".
local pattern, cursor, names, run, next = ARGV[1], ARGV[2], KEYS, '', '0'
if pattern then
  run = string.match(redis.call('INFO', 'server'), 'run_id:(%x+)')
  local place, of = string.match(cursor, '^(%d+)@(.*)')
  local found = redis.call('SCAN', of == run and place or '0', 'MATCH', pattern, 'COUNT', 1000)
  next, names = found[1] == '0' and '0' or found[1] .. '@' .. run, found[2]
end

-- Describes the readers of a lock that expires in `left` ms, if it has any; see readers.lua of lock-setnx.
local function readers_of(name, held, left)
  local is_group = string.find(held, '^FFFFFFFFFFFF')
  if not is_group and not string.find(held, '^000000000000') then
    return ''
  end
  local readers = redis.pcall('ZRANGE', string.gsub(name, '}:', '}#readers:', 1), 0, -1, 'WITHSCORES')
  local last = readers[#readers - 1]
  if not last or string.sub(last, 33) ~= string.match(held, ':%d+') then
    -- Without the permission to read the set, all that is known is that a group has a reader.
    return is_group and ' 1' or ''
  end
  -- The lock expires with the last lease, which gives the current time without the permission to run TIME.
  local now, count = readers[#readers] - left, 1
  for i = 2, #readers - 2, 2 do
    count = count + (tonumber(readers[i]) > now and 1 or 0)
  end
  return ' ' .. count .. ' ' .. string.sub(last, 1, 32)
end

-- Returns the number of tickets in the queue of a permit's semaphore; see permits.lua of lock-setnx. It is 0 for other
-- locks, and if the queue can't be read, as on Redis Cluster.
local ticket_counts = {}
local function tickets_of(name)
  local prefix, stem, index = string.match(name, '^([^{]+){%x%x}:(.+#permit)(%d+)$')
  if not prefix or string.find(index, '^0%d') then
    return 0
  end
  local tickets = prefix .. '{permits}#tickets:' .. stem
  if not ticket_counts[tickets] then
    local count = redis.pcall('ZCARD', tickets)
    ticket_counts[tickets] = type(count) == 'number' and count or 0
  end
  return ticket_counts[tickets]
end

local told = {next, run}
for _, name in ipairs(names) do
  local held = redis.pcall('GET', name)
  if type(held) == 'string' and string.sub(held, 33, 33) == ':' then
    -- A user may lack the right to count.
    local waiting = redis.pcall('ZCARD', (string.gsub(name, '}:', '}#queue:', 1)))
    local left = redis.call('PTTL', name)
    local counts = (type(waiting) == 'number' and waiting + tickets_of(name) or -1) .. readers_of(name, held, left)
    for _, part in ipairs({name, held, left, counts}) do
      told[#told + 1] = tostring(part)
    end
  end
end
return told
