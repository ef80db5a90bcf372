-- script: lock-setnx/batch
-- Runs acquires and releases of many callers, as if each had come alone. Most need no script: the key is free, or the
-- hold ends, and nobody waits. What these need is done for all of them by one call of Redis each. The scripts of the
-- lock run for the others, one after another.
--
-- With n acquires and m releases:
-- KEYS[1...n] the fence counters of the acquires   KEYS[n+1...n+m] the locks to release
-- KEYS[n+m+1...2n+m] the locks to acquire   KEYS[2n+m+1...3n+m] with slots, the markers
-- ARGV[1] n   ARGV[2] m   ARGV[3] TTL in ms   ARGV[4] what follows the owner id of a waiter that hears notices
-- ARGV[5...n+m+4] the owner ids, each followed by what follows it in the queue, if the claim wants a place there
-- ARGV[n+m+5...2n+m+4] with slots, what each marker must be
--
-- Returns what each script would return, the acquires first. An error ends only the call that it is in. But after the
-- first write, Redis does not refuse the others for lack of memory.
local n, m, ttl, told_place = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], ARGV[4]
-- A user without the right to MGET or MSET needs the scripts for all. What may fail otherwise comes before all writes,
-- since a batch that fails is taken for one that did nothing.
local found, time = redis.pcall('MGET', unpack(KEYS, 1, n + m)), redis.call('TIME')
local answers, later, free, raised = {}, {}, {}, {}
for i = n + 1, n + m do
  local held = found[i]
  if held and string.sub(held, 1, 32) == ARGV[i + 4] and not string.find(held, '[+~]', -1) then
    free[#free + 1], answers[i] = KEYS[i], 1
  else
    later[#later + 1] = i
  end
end
if free[1] then
  redis.call('DEL', unpack(free))
end
-- Tokens need only grow for each key, so all keys get the same. With slots, the scripts choose the tokens.
local token, count = time[1] .. string.sub('00000' .. time[2], -6), 0
if #KEYS == 2 * n + m then
  for i = 1, n do
    -- Marks behind the number make it longer. Numbers of the same length compare as text.
    local last = found[i]
    if last and #last == #token and last < token then
      answers[i], raised[count + 1], raised[count + 2], count = token, KEYS[i], token, count + 2
    end
  end
end
local is_raised = raised[1] and redis.pcall('MSET', unpack(raised)).ok
for i = 1, n do
  local held = is_raised and answers[i] and string.sub(ARGV[i + 4], 1, 32) .. ':' .. token
  local set = held and redis.pcall('SET', KEYS[n + m + i], held, 'NX', 'PX', ttl)
  if not (set and set.ok) then
    later[#later + 1] = i
  end
end
if later[1] then
  -- include the scripts
  local function queue_of(lock)
    return (string.gsub(lock, '}:', '}#queue:', 1))
  end
  for _, i in ipairs(later) do
    local claim, lock = ARGV[i + 4], KEYS[i > n and i or n + m + i]
    if i > n then
      answers[i] = release({lock, queue_of(lock)}, {claim})
    else
      answers[i] = acquire({lock, KEYS[i], queue_of(lock), KEYS[2 * n + m + i]},
        {string.sub(claim, 1, 32), ttl, string.sub(claim, 33), told_place, ARGV[n + m + 4 + i]})
    end
  end
end
return answers
