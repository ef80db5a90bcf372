-- script: lock-setnx/acquire
-- Grants a key to a claim. If the key is busy, adds a waiting claim to the queue.
--
-- Redis runs one script at a time, so every race for a key is decided here. There are four cases:
--   1. The key is free, and the fence counter is a plain number, so the claim gets the key. This is the fast path. It
--      can skip the queue and the set of undone claims, because a script that adds to either also marks the counter.
--   2. The claim already holds the key, because an earlier response was lost. It gets the same token and a full lease.
--   3. The key is held by another claim, or reserved for one. A waiter is added to the queue, unless it was undone.
--   4. The key is free or reserved for this claim, but the fast path doesn't apply. A delayed request of an undone
--      claim is rejected. If the key is free and another waiter is first in the queue, the key is reserved for that
--      waiter. Otherwise the claim gets the key.
--
-- KEYS[1] the lock: "<owner ID>:<token>" of the holder, with "+" at the end if there are waiters; or "<owner ID>~"
--         while the key is reserved for a waiter. With shard slots, "@<epoch>" follows the token, and the label of a
--         copy follows the epoch; see put_copies.lua
-- KEYS[2] the fence counter, which all keys of a bucket share. Marks follow the number: ";q@<expiry in ms>" while the
--         keys may have waiters, and ";u@<expiry in ms>" while delayed requests must be rejected; see undo.lua. A
--         stored mark can also have the owner ID of an undone claim instead of "u"
-- KEYS[3] the queue; see queue.lua
-- KEYS[4] with shard slots, the marker of the lock's slot
-- ARGV[1] owner ID   ARGV[2] TTL in ms
-- ARGV[3] the claim's queue suffix: ARGV[4] if it is subscribed, "?" if it polls, or "" if it must not be queued
-- ARGV[4] the queue suffix that the claim has while it is subscribed
-- ARGV[5] with shard slots, the expected marker: "open <epoch>"
--
-- Returns the token if the claim holds the key, and otherwise one of these:
--   {BUSY, ms until the holder's lease expires, or -1 if the lock has no TTL}
--   {QUEUED, ms until the waiter should check again}, followed by an upper bound on all tokens so far if the waiter can
--       trust the notification of a grant
--   {TOKENS_EXHAUSTED, 0} if there is no larger token
--   {NOT_OPEN, marker or ""} if the marker is not the expected one
--   {FOREIGN, 0} if another application uses the lock's Redis key
local lock, counter, queue, slot = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local claim, ttl, suffix, subscriber_suffix, open = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local fence, time = redis.call('GET', counter), redis.call('TIME')
-- The token is built by concatenation, because Lua takes longer to format a large number than to call Redis.
local clock = time[1] .. string.sub('00000' .. time[2], -6)
-- Case 1. A counter with marks is longer than the clock. Numbers of the same length can be compared as strings.
if not slot and (not fence or #fence == #clock and fence < clock) then
  local set = redis.pcall('SET', lock, claim .. ':' .. clock, 'NX', 'PX', ttl)
  if set and set.ok then
    redis.call('SET', counter, clock)
    return clock
  end
end

local BUSY, TOKENS_EXHAUSTED, QUEUED, NOT_OPEN, FOREIGN = 0, 2, 3, 4, 5
-- The value of a lock starts with the owner ID and a separator.
local ID_LENGTH = 32
local SEPARATOR_AT, TOKEN_START = ID_LENGTH + 1, ID_LENGTH + 2

local held = redis.call('GET', lock)
local own = held and string.sub(held, 1, ID_LENGTH) == claim
if own and string.find(held, ':', SEPARATOR_AT, true) then
  -- Case 2. The client counts the lease from this request, so restart it. A migrated copy has no lease until it is
  -- adopted; see put_copies.lua.
  if not string.find(held, '=', TOKEN_START, true) then
    redis.call('PEXPIRE', lock, ttl)
  end
  return string.match(held, '%d+', TOKEN_START)
end

local epoch = ''
if slot then
  local marker = redis.call('GET', slot)
  if marker ~= open then
    return {NOT_OPEN, marker or ''}
  end
  epoch = '@' .. string.sub(marker, 6)
end
if held and not own then
  local _, length = string.find(held, '^%x+[:~]')
  if length ~= SEPARATOR_AT then
    return {FOREIGN, 0}
  end
  -- Removes nothing, but fails on a replica, whose primary may have freed the key long ago.
  local written = redis.pcall('ZREM', queue, '')
  if type(written) == 'table' and string.find(written.err, 'READONLY', 1, true) then
    return written
  elseif suffix == '' then
    -- Case 3, for a claim that doesn't wait.
    return {BUSY, redis.call('PTTL', lock)}
  end
end

-- `now` is in microseconds. `last` is nil if marks follow the counter.
local now = time[1] * 1000000 + time[2]
local last, marks = tonumber(fence or 0), ''
local waiters_flag = ''
-- A free key without marks skips this block, even with shard slots or a counter that is ahead of the clock.
if held or not last then
  -- include queue.lua
  last, marks = tonumber(string.match(fence or '0', '^%d+')), active_marks(fence or '', now)
  -- The sender of a delayed request has given up, and doesn't read the response.
  if string.find(marks, ';u@', 1, true) and redis.call('ZSCORE', undone_key(counter), claim) then
    return {BUSY, 0}
  end
  local member, other_member = claim .. suffix, claim .. (suffix == '?' and subscriber_suffix or '?')
  -- include enqueue.lua
  local counter_state = {key = counter, last = last, marks = marks}
  local waiter = {
    ttl = ttl, suffix = suffix, subscriber_suffix = subscriber_suffix,
    member = member, other_member = other_member, now = now, clock = clock,
  }
  if held and not own then
    -- Case 3, for a claim that waits.
    return busy_reply(lock, held, queue, counter_state, waiter)
  end
  -- Case 4. Waiters that are ahead in the queue go first.
  if mark_expiry(marks, 'q') > 0 then
    local first = not own and redis.pcall('ZRANGE', queue, 0, 0)[1]
    if first and first ~= member and first ~= other_member then
      -- A lease or a reservation has expired, and the first waiter in the queue is next.
      if reserve_next(lock, queue) then
        -- If all waiters ahead were gone, the reservation is this claim's own, and it must not be queued again.
        held = redis.call('GET', lock)
        if held ~= claim .. '~' then
          return busy_reply(lock, held, queue, counter_state, waiter)
        end
      elseif suffix == '' and redis.call('EXISTS', queue) == 1 then
        return {BUSY, RESERVATION}
      end
    end
    if suffix ~= '' and (own or first) then
      redis.pcall('ZREM', queue, member, other_member)
    end
    waiters_flag = redis.pcall('EXISTS', queue) == 1 and '+' or ''
  end
end

-- The rest of case 4: the claim gets the key.
--
-- A token is never smaller than the clock, so tokens keep increasing even if the counter was lost or rolled back. That
-- can happen in a restart, or if another server was the primary for a while, which a client can't detect. From 2^53 on,
-- Lua's numbers are not exact, and tokens would repeat.
if math.max(last, now) >= 9007199254740991 then
  return {TOKENS_EXHAUSTED, 0}
end
local token = now > last and clock or string.format('%.0f', last + 1)
redis.call('SET', counter, token .. marks)
redis.call('SET', lock, claim .. ':' .. token .. epoch .. waiters_flag, 'PX', ttl)
return token
