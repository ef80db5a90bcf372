-- script: lock-setnx/acquire_shared
-- Grants a shared lock. If the key is busy, adds a waiting claim to the queue. See readers.lua.
--
-- The first reader acquires the key like a writer, and renames the owner to a group. Other readers join the group and
-- get its token, unless a writer is ahead of them in the queue.
--
-- KEYS[1...3] and ARGV are those of acquire.lua without shard slots. The channel of a reader ends with "r"
-- KEYS[4] the readers   KEYS[5] the last probe: "<deadline in ms> <the writer's member of the queue>"
--
-- Returns what acquire.lua returns.
local lock, counter, queue, readers, probe = unpack(KEYS)
local claim, ttl, subscriber_suffix = ARGV[1], ARGV[2], ARGV[4]
-- include readers.lua

-- How long a writer has to respond to a probe, in ms.
local PROBE_TIMEOUT = 1000

local function acquire(KEYS, ARGV)
  -- include acquire.lua
end

-- Returns the first writer ahead of the claim in the queue, and the readers ahead of both. A reader without a channel
-- is treated as a writer, which only delays the readers behind it until it polls.
local function ahead()
  local others = {}
  repeat
    local page = redis.call('ZRANGE', queue, #others, #others + 31)
    for _, waiter in ipairs(page) do
      if string.sub(waiter, 1, 32) == claim then
        return nil, others
      elseif string.sub(waiter, -1) ~= 'r' then
        return waiter, others
      end
      others[#others + 1] = waiter
    end
  until #page < 32
  return nil, others
end

local held = redis.call('GET', lock)
local kind, token = parse(held)
if kind ~= GROUP then
  token = acquire({lock, counter, queue}, ARGV)
  if type(token) ~= 'string' then
    return token
  end
  local function start_group()
    redis.call('DEL', readers, probe)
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
  for _, reader in ipairs(select(2, ahead())) do
    notify(lock, reader)
  end
  return token
end

local member = claim .. ':' .. token
if expiry(readers, member) > now then
  -- The claim has joined before, and the response was lost.
  extend(lock, readers, member, ttl)
  return token
elseif redis.call('ZSCORE', counter .. ':undone', claim) then
  return {0, 0}
end

-- Readers may stay for hours, so a writer that is gone must not keep new readers out until they have left. A probe
-- removes the "+" from the lock and notifies the writer. A live writer of any version then checks the lock and puts the
-- "+" back. One that doesn't loses its position.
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
    deadline, probed = now + PROBE_TIMEOUT, writer
    -- A writer that could not be notified keeps its position.
    if subscribers then
      has_responded = false
      local lifetime = math.max(redis.call('PTTL', queue), 2 * PROBE_TIMEOUT)
      redis.call('SET', probe, string.format('%.0f ', deadline) .. writer, 'PX', lifetime)
    end
  end
end
if not writer then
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
