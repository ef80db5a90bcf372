-- script: lock-redis/holders
-- Lists held locks: either the ones in KEYS, or one page of a scan.
--
-- KEYS the locks. For a scan, a key that only selects the cluster node
-- ARGV[1] for a scan, the pattern to match
-- ARGV[2] the cursor: "0" at first, then "<SCAN cursor>@<run ID>". A restarted server scans in a different order, so
--         the scan starts over if the run ID has changed
--
-- Returns the next cursor ("0" at the end) and the run ID, and then each lock's name, value, TTL in ms and number of
-- waiters. Both numbers are negative if they are unavailable. For a shared lock, the number of waiters is followed by
-- " <number of readers> <owner ID of one reader>".
local pattern, cursor, names, run, next = ARGV[1], ARGV[2], KEYS, '', '0'
if pattern then
  run = string.match(redis.call('INFO', 'server'), 'run_id:(%x+)')
  local position, cursor_run = string.match(cursor, '^(%d+)@(.*)')
  local found = redis.call('SCAN', cursor_run == run and position or '0', 'MATCH', pattern, 'COUNT', 1000)
  next, names = found[1] == '0' and '0' or found[1] .. '@' .. run, found[2]
end

-- Describes the readers of a lock that expires in `ttl` ms, if it has any; see readers.lua of lock-setnx.
local function readers_of(name, held, ttl)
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
  local now, count = readers[#readers] - ttl, 1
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

local result = {next, run}
for _, name in ipairs(names) do
  local held = redis.pcall('GET', name)
  if type(held) == 'string' and string.sub(held, 33, 33) == ':' then
    -- The user may not be allowed to run ZCARD.
    local waiting = redis.pcall('ZCARD', (string.gsub(name, '}:', '}#queue:', 1)))
    local ttl = redis.call('PTTL', name)
    local counts = (type(waiting) == 'number' and waiting + tickets_of(name) or -1) .. readers_of(name, held, ttl)
    for _, part in ipairs({name, held, ttl, counts}) do
      result[#result + 1] = tostring(part)
    end
  end
end
return result
