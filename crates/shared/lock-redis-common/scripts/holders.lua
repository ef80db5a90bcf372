-- script: lock-redis-common/holders
-- Lists held locks: either the ones in KEYS, or one page of a scan.
--
-- KEYS the locks. For a scan, a key that only selects the cluster node
-- ARGV[1] for a scan, the pattern to match. "" lists each reader of the locks in KEYS like a lock, oldest first
-- ARGV[2] the cursor: "0" at first, then "<SCAN cursor>@<run ID>". A restarted server scans in a different order, so
--         the scan starts over if the run ID has changed
--
-- Returns the next cursor ("0" at the end) and the run ID, and then each lock's name, value, TTL in ms and number of
-- waiters. Both numbers are negative if they are unavailable. For a shared lock, the number of waiters is followed by
-- " <number of readers> <owner ID of the oldest> <when it joined, in microseconds>". The time is "?" if it is unknown.
local pattern, cursor, names, run, next = ARGV[1], ARGV[2], KEYS, '', '0'
if pattern and pattern ~= '' then
  run = string.match(redis.call('INFO', 'server'), 'run_id:(%x+)')
  local position, cursor_run = string.match(cursor, '^(%d+)@(.*)')
  local found = redis.call('SCAN', cursor_run == run and position or '0', 'MATCH', pattern, 'COUNT', 1000)
  next, names = found[1] == '0' and '0' or found[1] .. '@' .. run, found[2]
end

local GROUP, EVICTED = '^FFFFFFFFFFFF', '^000000000000'

-- Reading all scores of a large set takes several times longer than reading its members, so they are read on demand.
local function score_at(set, position)
  return tonumber(redis.call('ZRANGE', set, position - 1, position - 1, 'WITHSCORES')[2])
end

-- Returns the readers of a lock that expires in `ttl` ms, oldest first, and a function that returns the description and
-- the TTL of one of them; see readers.lua of lock-setnx. `call` is `redis.call` or `redis.pcall`.
local function readers_of(name, held, ttl, call)
  if not string.find(held, GROUP) and not string.find(held, EVICTED) then
    return {}
  end
  local leases, times = string.gsub(name, '}:', '}#readers:', 1), (string.gsub(name, '}:', '}#joined:', 1))
  local members, token = call('ZRANGE', leases, 0, -1), string.match(held, ':(%d+)')
  if #members == 0 or string.sub(members[#members], 34) ~= token then
    return {}
  end
  -- The lock expires with the last lease, which gives the current time without the permission to run TIME.
  local now, start = score_at(leases, #members) - math.max(ttl, 1), 1
  while score_at(leases, start) <= now do
    start = start + 1
  end
  local joined, first = redis.pcall('ZRANGE', times, 0, -1), string.reverse(string.sub(held, 13, 32))
  local readers, lease_of, time_of = {}, {}, {}
  for position, id in ipairs(joined) do
    time_of[id] = position
  end
  for position = start, #members do
    local id = string.sub(members[position], 13, 32)
    lease_of[id] = position
    if not time_of[id] then
      -- The first reader has no time of joining. Neither have the others, if those times can't be read.
      table.insert(readers, id == first and 1 or #readers + 1, members[position])
    end
  end
  for _, id in ipairs(joined) do
    readers[#readers + 1] = members[lease_of[id]]
  end
  return readers, function(reader)
    local id = string.sub(reader, 13, 32)
    local since = time_of[id] and string.format('%.0f', score_at(times, time_of[id])) or id == first and token or '?'
    return string.sub(reader, 1, 32) .. ' ' .. since, score_at(leases, lease_of[id]) - now
  end
end

-- Describes the readers of a lock, if it has any. Evicted readers only count if there are no others.
local function summary(held, readers, describe)
  local holding = {}
  for _, reader in ipairs(string.find(held, GROUP) and readers or {}) do
    if not string.find(reader, EVICTED) then
      holding[#holding + 1] = reader
    end
  end
  readers = holding[1] and holding or readers
  -- Without the permission to read the set, all that is known is that a group has a reader.
  return readers[1] and ' ' .. #readers .. ' ' .. describe(readers[1]) or string.find(held, GROUP) and ' 1' or ''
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
local function add(...)
  for _, part in ipairs({...}) do
    result[#result + 1] = tostring(part)
  end
end
for _, name in ipairs(names) do
  local held = redis.pcall('GET', name)
  if type(held) == 'string' and string.sub(held, 33, 33) == ':' then
    -- The user may not be allowed to run ZCARD.
    local waiting = redis.pcall('ZCARD', (string.gsub(name, '}:', '}#queue:', 1)))
    local ttl = redis.call('PTTL', name)
    waiting = type(waiting) == 'number' and waiting + tickets_of(name) or -1
    if pattern == '' then
      local readers, describe = readers_of(name, held, ttl, redis.call)
      for _, reader in ipairs(readers) do
        local description, remaining = describe(reader)
        add(name, held, remaining, waiting .. ' 1 ' .. description)
      end
    else
      add(name, held, ttl, waiting .. summary(held, readers_of(name, held, ttl, redis.pcall)))
    end
  end
end
return result
