-- script: lock-setnx/queue
-- The queue of a lock is a sorted set of waiters, in order of arrival. A member is the waiter's owner ID, followed by
-- one of these queue suffixes:
--   "!<channel>"  the waiter can only be subscribed on this server
--   "?<channel>"  the waiter may be subscribed on another server
--   "?"           the waiter gets no notifications, and polls
--
-- The score is the time of arrival in microseconds, or the last score plus 1 if that is larger.

-- How long the key is reserved for the next waiter, in ms.
local RESERVATION = 500

-- Returns the round trip time in ms that a slow waiter has reported, or 0. The waiter gets that much longer to respond.
-- Otherwise, slow waiters would keep finding the key reserved for each other.
local function latency_of(lock, waiter)
  local name = string.match(lock, '^[^}]*}') .. '#fence:latency:' .. string.sub(waiter, 1, 32)
  return tonumber(redis.pcall('GET', name)) or 0
end

-- Notifies the readers that are ahead of all writers, if `held` is a group that they can join; see readers.lua.
local function wake_readers(lock, held, queue)
  if not string.find(held or '', '^FFFFFFFFFFFF') then
    return
  end
  for index = 0, math.huge do
    local waiter = redis.pcall('ZRANGE', queue, index, index)[1]
    if not waiter or string.sub(waiter, -1) ~= 'r' then
      return
    end
    redis.pcall('PUBLISH', string.sub(waiter, 34), lock)
  end
end

-- Reserves the key for the first waiter that may be alive, and notifies it. Returns whether the key was reserved.
local function reserve_next(lock, queue)
  while true do
    -- A user who isn't allowed to run one of these commands can still release. The waiters then check the key when the
    -- lease would have expired.
    local first = redis.pcall('ZRANGE', queue, 0, 0)[1]
    if not first then
      return false
    end
    local channel = string.sub(first, 34)
    local subscribers = channel == '' or redis.pcall('PUBLISH', channel, lock)
    if type(subscribers) == 'table' then
      return false
    end
    -- ZREM needs no memory, and after this first write Redis does not reject the others if its memory is full.
    redis.call('ZREM', queue, first)
    -- A waiter is gone if it can only be subscribed on this server, and isn't.
    if subscribers ~= 0 or string.sub(first, 33, 33) == '?' then
      local duration = RESERVATION + latency_of(lock, first)
      redis.call('SET', lock, string.sub(first, 1, 32) .. '~', 'PX', duration)
      if string.sub(first, -1) == 'r' then
        -- Other readers can use this reservation too; see acquire_shared.lua.
        redis.pcall('SET', (string.gsub(lock, '}:', '}#probe:', 1)), '0 ' .. first, 'PX', duration)
      end
      return true
    end
  end
end

-- Returns the marks in the value of a fence counter that haven't expired at `now`, which is in microseconds.
local function active_marks(fence, now)
  return (string.gsub(string.match(fence, ';.*') or '', ';%w+@(%d+)', function(expiry)
    return tonumber(expiry) * 1000 <= now and '' or nil
  end))
end

-- Returns when the mark `name` expires, in ms, or 0 if there is no such mark.
local function mark_expiry(marks, name)
  return tonumber(string.match(marks, ';' .. name .. '@(%d+)') or 0)
end

-- Returns `marks` with the mark `name` added or replaced.
local function with_mark(marks, name, expiry)
  return string.gsub(marks, ';' .. name .. '@%d+', '') .. ';' .. name .. '@' .. string.format('%.0f', expiry)
end

-- Returns the key of the set of undone claims, whose delayed requests are rejected; see undo.lua.
local function undone_key(counter)
  return counter .. ':undone'
end

-- include is_denied.lua
