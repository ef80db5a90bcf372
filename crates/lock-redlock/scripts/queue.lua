-- script: lock-redlock/queue
-- The queue of a lock at one server: the waiters, and the waiter for whom the free key is reserved.
--
-- The queue is a sorted set. A member is the owner id of a waiter, followed by the channel of the waiter's process, or
-- by "?" if the process cannot be told of a turn and looks often. The score is the waiter's ticket: the time at which
-- the waiter came, in microseconds of the waiter's own clock, so that all servers agree on the order. A server corrects
-- a time that cannot be true, since no waiter comes after the first request arrives, or long before. If the servers
-- then have different tickets for a waiter, the waiter sends the median of them with the next request, and all servers
-- use that ticket.
--
-- A free key is reserved for the first waiter, who is told so over the channel. The reservation is the member
-- "~<waiter>" in front of all waiters; the score is the negative of the time at which the reservation ends. A
-- reservation keeps the vote from other claims, but is no vote. If an earlier waiter comes meanwhile, the reservation
-- moves to that waiter. A waiter that does not come in time loses the place.

-- How long the key is reserved for the waiter whose turn it is, in microseconds.
local RESERVATION = 500000

-- How long before the first request arrives a waiter may have come, in microseconds.
local ON_THE_WAY = 1000000

-- Returns the server's time in microseconds.
local function clock()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000000 + tonumber(time[2])
end

-- Returns the owner id for which the key is reserved, and the remaining time in ms. Removes a reservation that has
-- ended, and the waiter that did not come, unless that waiter is asking now.
local function reservation(queue, now, asks)
  -- Errors are ignored: a user without the right to some command can still acquire and release. Waiters then look again
  -- when the lease would have ended.
  local first = redis.pcall('ZRANGE', queue, 0, 0, 'WITHSCORES')
  local member = string.match(first[1] or '', '^~(.*)')
  local left = member and -tonumber(first[2]) - now
  -- If the server's clock was set back, the reservation would last too long.
  if member and (left <= 0 or left > RESERVATION) then
    redis.pcall('ZREM', queue, first[1], member ~= asks and member or first[1])
    return nil
  end
  return member and string.sub(member, 1, 32), left and math.ceil(left / 1000)
end

-- Reserves a free key for the first waiter that may be alive, and tells that waiter, unless the same waiter is asking
-- now. Returns the waiter's owner id and the remaining time in ms, or nothing if nobody waits.
local function hand_on(lock, queue, now, asks)
  local reserved, left = reservation(queue, now, asks)
  while true do
    local first = redis.pcall('ZRANGE', queue, reserved and 1 or 0, reserved and 1 or 0)[1]
    local owner = first and string.sub(first, 1, 32)
    if not owner or owner == reserved then
      return reserved, left
    end
    local channel = string.sub(first, 33)
    local told = (first == asks or channel == '?') and 1 or redis.pcall('PUBLISH', channel, lock)
    if type(told) ~= 'number' then
      return reserved, left
    end
    if told > 0 then
      if reserved then
        redis.pcall('ZREM', queue, redis.pcall('ZRANGE', queue, 0, 0)[1])
      end
      -- This fails if the server's memory is full. The waiter comes all the same.
      redis.pcall('ZADD', queue, string.format('-%.0f', now + RESERVATION), '~' .. first)
      return owner, RESERVATION / 1000
    end
    -- Nobody listens on the channel, so the waiter is gone.
    if type(redis.pcall('ZREM', queue, first)) ~= 'number' then
      return reserved, left
    end
  end
end

-- Puts a waiter into the queue, or moves the waiter to the place of a new ticket. Returns the ticket. A waiter that
-- `comes` sends the time of its clock, which is corrected here, and keeps a ticket that it has already.
local function stand(queue, member, ticket, ttl, now, comes)
  if comes then
    local came = math.max(now - ON_THE_WAY, math.min(now, tonumber(ticket)))
    ticket = redis.call('ZSCORE', queue, member) or came
  end
  ticket = string.format('%.0f', ticket)
  redis.call('ZADD', queue, ticket, member)
  -- A waiter asks at least once per TTL, which keeps the queue from expiring.
  local patience = 2 * tonumber(ttl) + 2 * RESERVATION / 1000
  if redis.call('PTTL', queue) < patience then
    redis.call('PEXPIRE', queue, patience)
  end
  return ticket
end

-- Returns whether a call failed with `why` because the user may not run a command, as versions of Redis say it.
local function is_denied(why)
  why = tostring(type(why) == 'table' and why.err or why)
  return string.find(why, 'no permissions', 1, true) or string.find(why, 'user executing the script', 1, true)
end

-- Notifies the first subscribed waiter, so that it asks again and learns when the current lease expires.
--
-- A waiter sleeps until the last lease that it saw expires, but at most for its own TTL. A later holder's lease can
-- expire much earlier. One waiter is enough to notice that, and waking all of them would cost a request each.
local function wake_first(lock, queue)
  -- The limit bounds the work if many waiters poll or have exited.
  for _, waiter in ipairs(redis.pcall('ZRANGE', queue, 0, 31)) do
    local channel = string.match(waiter, '^%x') and string.sub(waiter, 33)
    if channel and channel ~= '?' and redis.pcall('PUBLISH', channel, lock) ~= 0 then
      return
    end
  end
end
