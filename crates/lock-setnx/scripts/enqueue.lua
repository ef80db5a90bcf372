-- script: lock-setnx/enqueue
-- The part of acquire.lua that handles a busy key. It needs queue.lua, and the constants of acquire.lua.
--
-- `held` is the value of the lock. `waiter` describes the claim:
--   ttl, suffix, subscriber_suffix  the arguments of acquire.lua
--   member                          the queue member that this request would add
--   other_member                    its previous member, if the waiter has just gained or lost its subscription
--   now, clock                      the time of this request in microseconds, as a number and as a string
-- `counter` describes the fence counter: its `key`, its `last` token, and its active `marks`.

-- How often a waiter checks a key that `may_expire_sooner`, in ms.
local POLL_INTERVAL = 5000

-- Returns whether the waiter is already queued with a channel that may have a subscriber. If so, a polling request may
-- be a delayed one, and must not replace that member, or the waiter would never be notified. The empty PUBLISH only
-- counts the subscribers.
local function is_queued_as_subscriber(queue, waiter)
  local may_be_remote = string.sub(waiter.subscriber_suffix, 1, 1) == '?'
  local channel = string.sub(waiter.subscriber_suffix, 2)
  return redis.call('ZSCORE', queue, waiter.other_member)
    and (may_be_remote or (tonumber(redis.pcall('PUBLISH', channel, '')) or 0) > 0)
end

-- Adds the waiter to the queue. Also marks the lock and the counter, so that releases and acquires check the queue.
local function enqueue(lock, held, queue, counter, waiter)
  if not string.find(held, '[+~]', -1) and is_denied(redis.pcall('APPEND', lock, '+')) then
    redis.call('APPEND', lock, '+')
  end
  local is_queued = redis.call('ZSCORE', queue, waiter.member)
  if not is_queued and not (waiter.suffix == '?' and is_queued_as_subscriber(queue, waiter)) then
    local last_score = redis.call('ZREVRANGE', queue, 0, 0, 'WITHSCORES')[2] or 0
    local joined = waiter.now > tonumber(last_score) and waiter.clock or string.format('%.0f', last_score + 1)
    -- A waiter keeps its position when it gains or loses its subscription.
    redis.call('ZADD', queue, redis.call('ZSCORE', queue, waiter.other_member) or joined, waiter.member)
    redis.call('ZREM', queue, waiter.other_member)
  end
  local min_queue_ttl = math.max(3 * tonumber(waiter.ttl), 4 * RESERVATION)
  local now, marked_until = math.ceil(waiter.now / 1000), mark_expiry(counter.marks, 'q')
  local must_mark = marked_until < now + min_queue_ttl
  local expiry = must_mark and now + 2 * min_queue_ttl or marked_until
  -- The queue must not outlive the mark, or the fast path would overtake its waiters after an outage.
  if redis.call('PTTL', queue) < min_queue_ttl then
    redis.call('PEXPIRE', queue, math.min(expiry - now, 2 * min_queue_ttl))
  end
  if must_mark then
    counter.marks = with_mark(counter.marks, 'q', expiry)
    redis.call('SET', counter.key, string.format('%.0f', counter.last) .. counter.marks)
  end
end

-- Returns whether the key can expire before the current lease does, without this waiter being notified. A waiter ahead
-- of it may have a shorter TTL, and so may the readers that remain when one leaves; see readers.lua.
local function may_expire_sooner(held, queue, member)
  return string.sub(held, 1, 12) == 'FFFFFFFFFFFF' or redis.pcall('ZRANGE', queue, 0, 0)[1] ~= member
end

-- Redis syncs its append-only file before it sends a response, but a subscriber that has a backlog can receive a
-- message earlier. Without that file, a response is no more durable than a message. The setting can change at any time,
-- so it is read here and not when the client connects.
local function can_trust_grant(suffix)
  local info = string.find(suffix, '^!.*t%d+$') and redis.pcall('INFO', 'persistence')
  return type(info) == 'string' and string.find(info, 'aof_enabled:0', 1, true)
end

-- Enqueues the claim if it is waiting, and returns the response of acquire.lua.
local function busy_reply(lock, held, queue, counter, waiter)
  local is_queued, err = false, nil
  if waiter.suffix ~= '' then
    -- This fails if the memory is full. The waiter then retries later.
    is_queued, err = pcall(enqueue, lock, held, queue, counter, waiter)
  end
  if not is_queued and is_denied(err) then
    -- This waiter would never be notified. Repeat the call without pcall, so that its error includes the command.
    enqueue(lock, held, queue, counter, waiter)
  end
  -- A migrated copy has no TTL until it is adopted, so the claim checks again after its own TTL.
  local is_copy = string.find(held, '=', TOKEN_START, true)
  local free_in = is_copy and tonumber(waiter.ttl) or redis.call('PTTL', lock)
  if not is_queued then
    return {BUSY, free_in}
  elseif free_in > POLL_INTERVAL and may_expire_sooner(held, queue, waiter.member) then
    free_in = POLL_INTERVAL
  end
  local newest_token = can_trust_grant(waiter.suffix) and string.format('%.0f', math.max(counter.last, waiter.now))
  return {QUEUED, free_in, newest_token or nil}
end
