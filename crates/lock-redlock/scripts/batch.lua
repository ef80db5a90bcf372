-- script: lock-redlock/batch
-- Runs many acquires and releases with the same effect as if they were unbatched. In the common case, a key has no
-- waiters and is either free or being released by its owner. Those requests share their Redis commands. The others take
-- the slow path, which runs acquire.lua or release.lua for each.
--
-- With n acquires and m releases:
-- KEYS[1...n] the locks to acquire   KEYS[n+1...2n] their queues   KEYS[2n+1...2n+m] the locks to release
-- KEYS[2n+m+1] with acquires, this server's metadata; see check_metadata.lua
-- ARGV[1] n   ARGV[2] m   ARGV[3] TTL in ms   ARGV[4...n+3] the fields of the token counters
-- ARGV[n+4...2n+3] the proposed tokens   ARGV[2n+4...3n+3] the owner IDs of the acquires
-- ARGV[3n+4...4n+3] for each acquire, ARGV[3] and ARGV[6...] of acquire.lua, separated by spaces
-- ARGV[4n+4...4n+m+3] the owner IDs of the releases, each followed by the suffix of its queue member
--
-- Returns what each script would return, with the acquires first. An error only fails its own request. However, after
-- the first write, Redis no longer rejects the others if it is out of memory.
local n, m, ttl, metadata = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], KEYS[#KEYS]
local responses, slow_path, to_delete, counter_updates, newest, seen = {}, {}, {}, {}, {}, {}
-- Everything that can fail comes before the first write, because clients assume that a failed batch had no effect. If
-- the user isn't allowed to run MGET, all releases take the slow path.
local values = m > 0 and redis.pcall('MGET', unpack(KEYS, 2 * n + 1, 2 * n + m))
local floor, loss_id, counters, are_free
if n > 0 then
  floor, loss_id = unpack(redis.call('HMGET', metadata, 'floor', 'forgot'))
  counters = redis.call('HMGET', metadata, unpack(ARGV, 4, n + 3))
  are_free = redis.call('EXISTS', unpack(KEYS, 1, 2 * n)) == 0
end
for i = 1, m do
  local value, claim = values[i], ARGV[4 * n + 3 + i]
  if value and string.sub(value, 1, 32) == string.sub(claim, 1, 32) and string.sub(value, -1) ~= '+' then
    to_delete[#to_delete + 1], responses[n + i] = KEYS[2 * n + i], 1
  else
    slow_path[#slow_path + 1] = n + i
  end
end
if to_delete[1] then
  redis.call('DEL', unpack(to_delete))
end
-- Numbers of the same length compare as text.
local function is_newer(token, than)
  return #token > #than or #token == #than and token > than
end
-- Sharded locks take the slow path, which checks the slot's markers.
if floor and not loss_id and not string.find(ARGV[3 * n + 4], '^%S+ %d') then
  for i = 1, n do
    local lock, field, token = KEYS[i], ARGV[3 + i], ARGV[n + 3 + i]
    if not seen[lock] and is_newer(token, floor) and is_newer(token, newest[field] or counters[i] or '0')
      and (are_free or redis.pcall('EXISTS', lock, KEYS[n + i]) == 0) then
      newest[field], counter_updates[#counter_updates + 1], counter_updates[#counter_updates + 2] = token, field, token
      responses[i] = token
    end
    seen[lock] = true
  end
end
local is_raised = counter_updates[1] and type(redis.pcall('HSET', metadata, unpack(counter_updates))) == 'number'
for i = 1, n do
  local claim = is_raised and responses[i] and ARGV[2 * n + 3 + i] .. ':' .. ARGV[n + 3 + i]
  local set = claim and redis.pcall('SET', KEYS[i], claim, 'NX', 'PX', ttl)
  if not (set and set.ok) then
    slow_path[#slow_path + 1] = i
  end
end
if slow_path[1] then
  -- include the scripts
  for _, i in ipairs(slow_path) do
    if i > n then
      local lock, claim = KEYS[n + i], ARGV[3 * n + 3 + i]
      local queue, suffix = string.gsub(lock, '}:', '}#queue:', 1), string.sub(claim, 33)
      responses[i] = release({lock, queue}, {string.sub(claim, 1, 32), suffix ~= '' and suffix or nil})
    else
      local arguments = {ARGV[2 * n + 3 + i], ttl, '', ARGV[3 + i], ARGV[n + 3 + i]}
      local on_busy, rest = string.match(ARGV[3 * n + 3 + i], '^(%S+)(.*)')
      arguments[3] = on_busy
      for argument in string.gmatch(rest, ' (%S*)') do
        arguments[#arguments + 1] = argument
      end
      responses[i] = acquire({KEYS[i], metadata, KEYS[n + i]}, arguments)
    end
  end
end
return responses
