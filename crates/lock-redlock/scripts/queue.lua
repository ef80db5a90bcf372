-- script: lock-redlock/queue
-- A lock's queue on one server, which stores the waiters and the reservation of a free key.
--
-- The queue is a sorted set. A member is a waiter's owner ID followed by a suffix: the waiter's pub/sub channel, or "?"
-- if it can't be notified and polls instead. The score is the waiter's ticket, which is its arrival time in
-- microseconds. The time comes from the waiter's own clock, so that all servers agree on the order. A server clamps an
-- implausible time, because a waiter can't arrive after its first request does, or long before. If the servers then
-- have different tickets for a waiter, it sends the median with its next request, and all servers use that.
--
-- A free key is reserved for the first waiter, which is notified on its channel. The reservation is the member
-- "~<waiter>". Its score is the negated expiry time, so it sorts before all waiters. A reservation keeps other claims
-- from getting the vote, but is not a vote itself. If a waiter with an earlier ticket arrives, the reservation moves to
-- that waiter. A waiter that doesn't use its reservation in time is removed from the queue.

-- How long the key is reserved for the waiter whose turn it is, in microseconds.
local RESERVATION = 500000

-- How much older than its first request a waiter's ticket can be, in microseconds.
local MAX_TRANSIT_TIME = 1000000

-- Returns the server's time in microseconds.
local function clock()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000000 + tonumber(time[2])
end

-- Returns the owner ID for which the key is reserved, and the remaining time in ms. Removes an expired reservation
-- together with its waiter, unless that waiter is the `caller`.
local function reservation(queue, now, caller)
  -- Errors are ignored, so that a user without permission for these commands can still acquire and release. Waiters
  -- then retry when the lease would have expired.
  local first = redis.pcall('ZRANGE', queue, 0, 0, 'WITHSCORES')
  local member = string.match(first[1] or '', '^~(.*)')
  local remaining = member and -tonumber(first[2]) - now
  -- If the server's clock has moved backward, the reservation would last too long.
  if member and (remaining <= 0 or remaining > RESERVATION) then
    redis.pcall('ZREM', queue, first[1], member ~= caller and member or first[1])
    return nil
  end
  return member and string.sub(member, 1, 32), remaining and math.ceil(remaining / 1000)
end

-- Reserves a free key for the first waiter that may be alive, and notifies it unless it is the `caller`. Returns the
-- waiter's owner ID and the remaining time in ms, or nil if there are no waiters.
local function reserve_next(lock, queue, now, caller)
  local reserved, remaining = reservation(queue, now, caller)
  while true do
    local first = redis.pcall('ZRANGE', queue, reserved and 1 or 0, reserved and 1 or 0)[1]
    local owner = first and string.sub(first, 1, 32)
    if not owner or owner == reserved then
      return reserved, remaining
    end
    local channel = string.sub(first, 33)
    local receivers = (first == caller or channel == '?') and 1 or redis.pcall('PUBLISH', channel, lock)
    if type(receivers) ~= 'number' then
      return reserved, remaining
    end
    if receivers > 0 then
      if reserved then
        redis.pcall('ZREM', queue, redis.pcall('ZRANGE', queue, 0, 0)[1])
      end
      -- This fails if the server is out of memory. The waiter still tries to acquire the key.
      redis.pcall('ZADD', queue, string.format('-%.0f', now + RESERVATION), '~' .. first)
      return owner, RESERVATION / 1000
    end
    -- The channel has no subscriber, so the waiter is gone.
    if type(redis.pcall('ZREM', queue, first)) ~= 'number' then
      return reserved, remaining
    end
  end
end

-- Adds a waiter to the queue or updates its ticket, and returns the ticket. If the waiter `is_joining`, then `ticket`
-- is the time on its clock. That time is clamped, and ignored if the waiter already has a ticket.
local function enqueue(queue, member, ticket, ttl, now, is_joining)
  if is_joining then
    local arrival = math.max(now - MAX_TRANSIT_TIME, math.min(now, tonumber(ticket)))
    ticket = redis.call('ZSCORE', queue, member) or arrival
  end
  ticket = string.format('%.0f', ticket)
  redis.call('ZADD', queue, ticket, member)
  -- A waiter sends a request at least once per TTL, which keeps the queue from expiring.
  local min_queue_ttl = 2 * tonumber(ttl) + 2 * RESERVATION / 1000
  if redis.call('PTTL', queue) < min_queue_ttl then
    redis.call('PEXPIRE', queue, min_queue_ttl)
  end
  return ticket
end

-- include is_denied.lua

-- Notifies the first subscribed waiter, so that it retries and learns when the current lease expires.
--
-- A waiter sleeps until the last lease that it saw expires, but at most for its own TTL. A later holder's lease can
-- expire much earlier. One waiter is enough to detect that, and waking all of them would cost a request each.
local function wake_first(lock, queue)
  -- The limit bounds the work if many waiters poll or have exited.
  for _, waiter in ipairs(redis.pcall('ZRANGE', queue, 0, 31)) do
    local channel = string.match(waiter, '^%x') and string.sub(waiter, 33)
    if channel and channel ~= '?' and redis.pcall('PUBLISH', channel, lock) ~= 0 then
      return
    end
  end
end
