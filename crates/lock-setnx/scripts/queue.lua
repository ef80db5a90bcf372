-- script: lock-setnx/queue
-- The queue of a lock is a sorted set of waiters, in order of arrival. A member is the waiter's owner id, then "!" or
-- "?", then the channel of the waiter's process. "!" says that the process can listen at this server only, "?" that it
-- may listen at another. A waiter without a channel hears no notices, and looks often. The score is the time of
-- arrival in microseconds, unless that would not be larger than the last score. Earlier versions only add 1 to that.

-- How long the key is reserved for the waiter whose turn it is, in ms.
local RESERVATION = 500

-- Reserves the key for the first waiter that may be alive, and sends that waiter a notice. Returns whether the key was
-- reserved.
local function hand_on(lock, queue)
  while true do
    -- A user without the right to one of these commands can still release. The waiters then look when the lease would
    -- have ended.
    local first = redis.pcall('ZRANGE', queue, 0, 0)[1]
    if not first then
      return false
    end
    local channel = string.sub(first, 34)
    local told = channel == '' or redis.pcall('PUBLISH', channel, lock)
    if type(told) == 'table' then
      return false
    end
    -- ZREM needs no memory, and after this first write Redis does not refuse the rest for lack of memory.
    redis.call('ZREM', queue, first)
    -- If a process can listen at this server only, and does not, its waiter is gone.
    if told ~= 0 or string.sub(first, 33, 33) == '?' then
      redis.call('SET', lock, string.sub(first, 1, 32) .. '~', 'PX', RESERVATION)
      return true
    end
  end
end

-- Returns the marks behind a fence counter, without the marks that are over at `now`, in microseconds.
local function entries(fence, now)
  return (string.gsub(string.match(fence, ';.*') or '', ';%w+@(%d+)', function(till)
    return tonumber(till) * 1000 <= now and '' or nil
  end))
end

-- Returns when the mark `name` ends, in ms, or 0 if there is no such mark.
local function till(entries, name)
  return tonumber(string.match(entries, ';' .. name .. '@(%d+)') or 0)
end

-- Returns the marks with a mark `name` that ends at `till`.
local function mark(entries, name, till)
  return string.gsub(entries, ';' .. name .. '@%d+', '') .. ';' .. name .. '@' .. string.format('%.0f', till)
end

-- Returns the name of the set of undone claims, whose late copies are refused; see undo.lua.
local function undone(fence)
  return fence .. ':undone'
end

-- Returns whether a call failed with `why` because the user may not run a command, as versions of Redis say it.
local function is_denied(why)
  why = tostring(type(why) == 'table' and why.err or why)
  return string.find(why, 'no permissions', 1, true) or string.find(why, 'user executing the script', 1, true)
end
