-- script: lock-redlock/batch
-- Runs acquires and releases of many callers, as if each had come alone. Most need no script: the key is free, or the
-- hold ends, and nobody waits. What these need is done for all of them by one call of Redis each. The scripts run for
-- the others, one after another; see acquire.lua and release.lua.
--
-- With n acquires and m releases:
-- KEYS[1...n] the locks to acquire   KEYS[n+1...2n] their queues   KEYS[2n+1...2n+m] the locks to release
-- KEYS[2n+m+1] with acquires, what this server remembers; see check_metadata.lua
-- ARGV[1] n   ARGV[2] m   ARGV[3] TTL in ms   ARGV[4...n+3] the fields of the fence counters
-- ARGV[n+4...2n+3] the proposed tokens   ARGV[2n+4...3n+3] the owner ids of the acquires
-- ARGV[3n+4...4n+3] what a refused claim does, and all further arguments of acquire.lua, with spaces between
-- ARGV[4n+4...4n+m+3] the owner ids of the releases, each followed by what follows it in the queue
--
-- Returns what each script would return, the acquires first. An error ends only the call that it is in. But after the
-- first write, Redis does not refuse the others for lack of memory.
local n, m, ttl, memory = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], KEYS[#KEYS]
local answers, later, free, raised, newest, asked = {}, {}, {}, {}, {}, {}
-- What may fail comes before all writes, since a batch that fails is taken for one that did nothing. Without the right
-- to MGET, the scripts run for all releases.
local held = m > 0 and redis.pcall('MGET', unpack(KEYS, 2 * n + 1, 2 * n + m))
local floor, forgot, counters, are_free
if n > 0 then
  floor, forgot = unpack(redis.call('HMGET', memory, 'floor', 'forgot'))
  counters = redis.call('HMGET', memory, unpack(ARGV, 4, n + 3))
  are_free = redis.call('EXISTS', unpack(KEYS, 1, 2 * n)) == 0
end
for i = 1, m do
  local found, claim = held[i], ARGV[4 * n + 3 + i]
  if found and string.sub(found, 1, 32) == string.sub(claim, 1, 32) and string.sub(found, -1) ~= '+' then
    free[#free + 1], answers[n + i] = KEYS[2 * n + i], 1
  else
    later[#later + 1] = n + i
  end
end
if free[1] then
  redis.call('DEL', unpack(free))
end
-- Numbers of the same length compare as text.
local function is_newer(token, than)
  return #token > #than or #token == #than and token > than
end
-- With slots, the scripts look at the markers.
if floor and not forgot and not string.find(ARGV[3 * n + 4], '^%S+ %d') then
  for i = 1, n do
    local lock, field, token = KEYS[i], ARGV[3 + i], ARGV[n + 3 + i]
    if not asked[lock] and is_newer(token, floor) and is_newer(token, newest[field] or counters[i] or '0')
      and (are_free or redis.pcall('EXISTS', lock, KEYS[n + i]) == 0) then
      newest[field], raised[#raised + 1], raised[#raised + 2] = token, field, token
      answers[i] = token
    end
    asked[lock] = true
  end
end
local is_raised = raised[1] and type(redis.pcall('HSET', memory, unpack(raised))) == 'number'
for i = 1, n do
  local claim = is_raised and answers[i] and ARGV[2 * n + 3 + i] .. ':' .. ARGV[n + 3 + i]
  local set = claim and redis.pcall('SET', KEYS[i], claim, 'NX', 'PX', ttl)
  if not (set and set.ok) then
    later[#later + 1] = i
  end
end
if later[1] then
  -- include the scripts
  for _, i in ipairs(later) do
    if i > n then
      local lock, claim = KEYS[n + i], ARGV[3 * n + 3 + i]
      local queue, place = string.gsub(lock, '}:', '}#queue:', 1), string.sub(claim, 33)
      answers[i] = release({lock, queue}, {string.sub(claim, 1, 32), place ~= '' and place or nil})
    else
      local arguments = {ARGV[2 * n + 3 + i], ttl, '', ARGV[3 + i], ARGV[n + 3 + i]}
      local refused, rest = string.match(ARGV[3 * n + 3 + i], '^(%S+)(.*)')
      arguments[3] = refused
      for argument in string.gmatch(rest, ' (%S*)') do
        arguments[#arguments + 1] = argument
      end
      answers[i] = acquire({KEYS[i], memory, KEYS[n + i]}, arguments)
    end
  end
end
return answers
