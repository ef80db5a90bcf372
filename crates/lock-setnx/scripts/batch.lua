-- script: lock-setnx/batch
-- Runs the acquires and releases of many callers, with the same results as if they were unbatched. Most calls acquire a
-- free key or release one that has no waiters, and these share their Redis commands. The others run acquire.lua or
-- release.lua, one after another.
--
-- With n acquires and m releases:
-- KEYS[1...n] the fence counters of the acquires   KEYS[n+1...n+m] the locks to release
-- KEYS[n+m+1...2n+m] the locks to acquire   KEYS[2n+m+1...3n+m] with slots, the markers
-- ARGV[1] n   ARGV[2] m   ARGV[3] TTL in ms   ARGV[4] the queue suffix of a subscribed waiter; see queue.lua
-- ARGV[5...n+m+4] the owner IDs, each followed by its queue suffix if the claim is to be queued
-- ARGV[n+m+5...2n+m+4] with slots, the expected markers
--
-- Returns the result of each call, starting with the acquires. An error only fails its own call. However, after the
-- first write, Redis does not reject the others if its memory is full.
local n, m, ttl, subscriber_suffix = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], ARGV[4]
-- If the user isn't allowed to run MGET or MSET, the calls take the slow path. Anything else that can fail comes before
-- the first write, because the client assumes that a failed batch had no effect.
local found, time = redis.pcall('MGET', unpack(KEYS, 1, n + m)), redis.call('TIME')
local results, slow_path, to_delete, counter_updates = {}, {}, {}, {}
for i = n + 1, n + m do
  local held = found[i]
  if held and string.sub(held, 1, 32) == ARGV[i + 4] and not string.find(held, '[+~]', -1) then
    to_delete[#to_delete + 1], results[i] = KEYS[i], 1
  else
    slow_path[#slow_path + 1] = i
  end
end
if to_delete[1] then
  redis.call('DEL', unpack(to_delete))
end
-- Tokens only have to increase per key, so all keys get the same one. With slots, acquire.lua chooses the tokens.
local token, count = time[1] .. string.sub('00000' .. time[2], -6), 0
if #KEYS == 2 * n + m then
  for i = 1, n do
    -- A counter with marks is longer than the token. Numbers of the same length can be compared as strings.
    local last = found[i]
    if last and #last == #token and last < token then
      results[i], counter_updates[count + 1], counter_updates[count + 2], count = token, KEYS[i], token, count + 2
    end
  end
end
local is_updated = counter_updates[1] and redis.pcall('MSET', unpack(counter_updates)).ok
for i = 1, n do
  local held = is_updated and results[i] and string.sub(ARGV[i + 4], 1, 32) .. ':' .. token
  local set = held and redis.pcall('SET', KEYS[n + m + i], held, 'NX', 'PX', ttl)
  if not (set and set.ok) then
    slow_path[#slow_path + 1] = i
  end
end
if slow_path[1] then
  -- include the scripts
  local function queue_of(lock)
    return (string.gsub(lock, '}:', '}#queue:', 1))
  end
  for _, i in ipairs(slow_path) do
    local claim, lock = ARGV[i + 4], KEYS[i > n and i or n + m + i]
    if i > n then
      results[i] = release({lock, queue_of(lock)}, {claim})
    else
      results[i] = acquire({lock, KEYS[i], queue_of(lock), KEYS[2 * n + m + i]},
        {string.sub(claim, 1, 32), ttl, string.sub(claim, 33), subscriber_suffix, ARGV[n + m + 4 + i]})
    end
  end
end
return results
