-- script: lock-setnx/acquire_shared
-- Grants a shared lock. If the key is busy, adds a waiting claim to the queue. See readers.lua.
--
-- The first reader acquires the key like a writer, and renames the owner to a group. Other readers join the group and
-- get its token, unless a writer is ahead of them in the queue.
--
-- KEYS[1...3] and ARGV are those of acquire.lua without shard slots. The channel of a reader ends with "r"
-- KEYS[4] the readers   KEYS[5] the last probe: "<deadline in ms> <the writer's member of the queue>", or
--         "0 <member>" while the key is reserved for a reader
--
-- Returns what acquire.lua returns.
local lock, counter, queue, readers, probe = unpack(KEYS)
local claim, ttl, subscriber_suffix = ARGV[1], ARGV[2], ARGV[4]
-- include queue.lua
-- include readers.lua

-- How long a writer has to respond to a probe, in ms.
local PROBE_TIMEOUT = 1000

local function acquire(KEYS, ARGV)
  -- include acquire.lua
end

-- Returns the first writer ahead of the claim in the queue. A reader without a channel is treated as a writer, which
-- only delays the readers behind it until it polls.
local function ahead()
  for start = 0, math.huge, 32 do
    local page = redis.call('ZRANGE', queue, start, start + 31)
    for _, waiter in ipairs(page) do
      if string.sub(waiter, 1, 32) == claim then
        return nil
      elseif string.sub(waiter, -1) ~= 'r' then
        return waiter
      end
    end
    if #page < 32 then
      return nil
    end
  end
end

local function is_undone()
  return redis.call('ZSCORE', counter .. ':undone', claim)
end

-- Takes over the reservation of another reader, unless a writer is ahead of the claim. Returns whether it did. That
-- reader goes back to the front of the queue, so that it can join the group even if a writer arrives first.
local function take_reservation()
  local reader = string.match(redis.call('GET', probe) or '', '^0 (.*)')
  if not reader or redis.call('GET', lock) ~= string.sub(reader, 1, 32) .. '~' or ahead() or is_undone() then
    return false
  end
  redis.call('ZADD', queue, 0, reader)
  if redis.call('PTTL', queue) < 0 then
    redis.call('PEXPIRE', queue, RESERVATION + latency_of(lock, reader))
  end
  redis.call('SET', lock, claim .. '~', 'PX', RESERVATION)
  return true
end

local held = redis.call('GET', lock)
local kind, token = parse(held)
if kind ~= GROUP then
  token = acquire({lock, counter, queue}, ARGV)
  if type(token) ~= 'string' and take_reservation() then
    token = acquire({lock, counter, queue}, ARGV)
  end
  if type(token) ~= 'string' then
    return token
  end
  local function start_group()
    redis.call('DEL', readers, probe)
    update_joined('DEL', lock)
    extend(lock, readers, claim .. ':' .. token, ttl)
  end
  if not pcall(start_group) then
    -- A permission is missing. Free the key, and repeat the call so that its error includes the command.
    redis.call('DEL', lock)
    start_group()
  end
  -- The digits are reversed, or release.lua would mistake an evicted group for this claim's own evicted lock.
  local group = GROUP .. string.reverse(string.sub(claim, 13))
  redis.call('SET', lock, group .. string.sub(redis.call('GET', lock), 33), 'PX', ttl)
  wake_readers(lock, group, queue)
  return token
end

local member = claim .. ':' .. token
if expiry(readers, member) > now then
  -- The claim has joined before, and the response was lost.
  extend(lock, readers, member, ttl)
  return token
elseif is_undone() then
  return {0, 0}
end

-- Readers may stay for hours, so a writer that is gone must not keep new readers out until they have left. A probe
-- removes the "+" from the lock and notifies the writer. A live writer then checks the lock and puts the "+" back. One
-- that doesn't loses its position.
local writer, has_responded = ahead(), string.sub(held, -1) == '+'
local deadline, probed = string.match(redis.call('GET', probe) or '0 ', '^(%d+) (.*)')
if writer then
  -- Removes nothing, but after this write Redis does not reject the others if its memory is full.
  redis.call('ZREM', queue, '')
end
while writer and (writer ~= probed or now >= tonumber(deadline)) do
  local is_unresponsive = writer == probed and not has_responded
  local subscribers = not is_unresponsive and notify(lock, writer)
  if is_unresponsive or subscribers == 0 and string.sub(writer, 33, 33) == '!' then
    redis.call('ZREM', queue, writer)
    writer = ahead()
  else
    deadline, probed = now + PROBE_TIMEOUT + latency_of(lock, writer), writer
    -- A writer that could not be notified keeps its position.
    if subscribers then
      has_responded = false
      local lifetime = math.max(redis.call('PTTL', queue), 2 * (deadline - now))
      redis.call('SET', probe, string.format('%.0f ', deadline) .. writer, 'PX', lifetime)
    end
  end
end
if not writer then
  update_joined('ZADD', lock, string.format('%.0f', time[1] * 1000000 + time[2]), reader_id(claim))
  extend(lock, readers, member, ttl)
  redis.call('ZREM', queue, claim .. subscriber_suffix, claim .. '?')
  return token
end
local busy = acquire({lock, counter, queue}, ARGV)
if not has_responded then
  -- A reader that joins the queue adds the "+" too, but that is not the writer's response.
  redis.call('SET', lock, string.match(held, '^[^+]*'), 'PX', math.max(redis.call('PTTL', lock), 1))
  follow_last_lease(lock, readers)
end
return {busy[1], deadline - now}
