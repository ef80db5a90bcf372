-- script: lock-setnx/acquire
-- Grants a key to a claim, or refuses the claim and gives it a place in the queue.
--
-- Redis runs one script at a time, so every race for a key is decided here, by what the script finds:
--   1. The key is free, and the fence counter is a plain number: the claim gets the key at once. This is the fast path.
--      It may skip the queue and the list of undone claims, because a script that adds to either also makes sure that a
--      mark follows the counter.
--   2. The claim holds the key: an earlier reply was lost, and the claim gets the same token again, with a whole lease.
--   3. Another claim holds the key, or has it reserved: the claim is refused. A waiter also gets a place in the queue,
--      unless its claim was undone.
--   4. The key is free or reserved for the claim, but the fast path is closed: a late copy of an undone claim is
--      refused. If the key is free and another waiter is first in the queue, the key is reserved for that waiter.
--      Otherwise the claim gets the key.
--
-- KEYS[1] the lock: "<owner id>:<token>" of the holder, with "+" at the end if there are waiters; or "<owner id>~"
--         while the key is reserved for a waiter. With slots, "@<epoch>" follows the token, and the label of a copy
--         follows the epoch; see put_copies.lua
-- KEYS[2] the fence counter, which all keys of a bucket share. Marks follow the number: ";q@<end in ms>" while the keys
--         may have waiters, and ";u@<end in ms>" while late copies may come that must be refused; see undo.lua. Older
--         versions write the owner id of each undone claim in place of "u"
-- KEYS[3] the queue; see queue.lua
-- KEYS[4] with slots, the marker of the lock's slot
-- ARGV[1] owner id   ARGV[2] TTL in ms
-- ARGV[3] what follows the owner id in the queue: "?" for a waiter that hears no notices, "" if the claim wants no
--         place
-- ARGV[4] what follows the owner id of a waiter that hears notices
-- ARGV[5] with slots, what the marker must be: "open <epoch>"
--
-- Returns the token if the claim holds the key; {0, ms until the holder's lease ends, or -1 if the lock has no TTL} if
-- the claim is refused; {3, ms until it should check again} if the refused claim has a place in the queue, followed by
-- an upper bound on all tokens so far if it can trust the notification of a grant; {2, 0} if there is no larger token;
-- {4, marker or ""} if the marker differs; {5, 0} if another program uses the name of the lock.
local lock, counter, queue, slot = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local claim, ttl, place, told_place, open = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local fence, time = redis.call('GET', counter), redis.call('TIME')
-- The text of the time is a token already. To write a large number takes Lua longer than a call of Redis.
local clock = time[1] .. string.sub('00000' .. time[2], -6)
-- Marks behind the number make it longer. Numbers of the same length compare as text.
if not slot and (not fence or #fence == #clock and fence < clock) then
  local set = redis.pcall('SET', lock, claim .. ':' .. clock, 'NX', 'PX', ttl)
  if set and set.ok then
    redis.call('SET', counter, clock)
    return clock
  end
end
local held = redis.call('GET', lock)
local own = held and string.sub(held, 1, 32) == claim
if own and string.find(held, ':', 33, true) then
  -- The claim was granted before, and the reply was lost. The client counts the lease from this request.
  -- Only the copy of a hold has no lease yet; see put_copies.lua.
  if not string.find(held, '=', 34, true) then
    redis.call('PEXPIRE', lock, ttl)
  end
  return string.match(held, '%d+', 34)
end
local epoch = ''
if slot then
  local marker = redis.call('GET', slot)
  if marker ~= open then
    return {4, marker or ''}
  end
  epoch = '@' .. string.sub(marker, 6)
end
if held and not own then
  local _, length = string.find(held, '^%x+[:~]')
  if length ~= 33 then
    return {5, 0}
  end
  -- Removes nothing, but fails on a replica, whose primary may have freed the key long ago.
  local written = redis.pcall('ZREM', queue, '')
  if type(written) == 'table' and string.find(written.err, 'READONLY', 1, true) then
    return written
  elseif place == '' then
    return {0, redis.call('PTTL', lock)}
  end
end
-- `now` is in microseconds. `last` is nil if marks follow the counter.
local now, last, rest, waited_for = time[1] * 1000000 + time[2], tonumber(fence or 0), '', ''
-- A free key without marks needs none of this, with slots or a counter ahead of the clock either.
if held or not last then
  -- include queue.lua
  last, rest = tonumber(string.match(fence or '0', '^%d+')), entries(fence or '', now)
  -- The sender of a late copy has given up, and reads no reply.
  if string.find(rest, ';u@', 1, true) and redis.call('ZSCORE', undone(counter), claim) then
    return {0, 0}
  end
  local called, before = claim .. place, claim .. (place == '?' and told_place or '?')

  -- Returns whether the waiter has a place in which it is told of its turn, and may listen. A request without notices
  -- may then be a late copy, after which the waiter would sleep through its turn. An empty notice means nothing.
  local function listens()
    local is_elsewhere, channel = string.sub(told_place, 1, 1) == '?', string.sub(told_place, 2)
    return redis.call('ZSCORE', queue, before)
      and (is_elsewhere or (tonumber(redis.pcall('PUBLISH', channel, '')) or 0) > 0)
  end

  local function stand()
    if not string.find(held, '[+~]', -1) and is_denied(redis.pcall('APPEND', lock, '+')) then
      redis.call('APPEND', lock, '+')
    end
    local patience = math.max(3 * tonumber(ttl), 4 * RESERVATION)
    if not redis.call('ZSCORE', queue, called) and not (place == '?' and listens()) then
      local behind = redis.call('ZREVRANGE', queue, 0, 0, 'WITHSCORES')[2] or 0
      local joined = now > tonumber(behind) and clock or string.format('%.0f', behind + 1)
      -- A waiter that hears notices from now on, or no longer, keeps its place.
      redis.call('ZADD', queue, redis.call('ZSCORE', queue, before) or joined, called)
      redis.call('ZREM', queue, before)
    end
    if redis.call('PTTL', queue) < patience then
      redis.call('PEXPIRE', queue, 2 * patience)
    end
    if till(rest, 'q') < now / 1000 + patience then
      rest = mark(rest, 'q', now / 1000 + 2 * patience)
      redis.call('SET', counter, string.format('%.0f', last) .. rest)
    end
  end

  -- How often a waiter checks a key that `may_expire_sooner`, in ms.
  local POLL_INTERVAL = 5000

  -- Returns whether the key can expire before the current lease does, without this waiter being notified. A waiter
  -- ahead of it may have a shorter TTL, and so may the readers that remain when one leaves; see readers.lua.
  local function may_expire_sooner()
    return string.sub(held, 1, 12) == 'FFFFFFFFFFFF' or redis.pcall('ZRANGE', queue, 0, 0)[1] ~= called
  end

  -- Redis syncs its append-only file before it sends a response, but a subscriber that has a backlog can receive a
  -- message earlier. Without that file, a response is no more durable than a message. The setting can change at any
  -- time, so it is read here and not when the client connects.
  local function can_trust_grant()
    local info = string.find(place, '^!.*t%d+$') and redis.pcall('INFO', 'persistence')
    return type(info) == 'string' and string.find(info, 'aof_enabled:0', 1, true)
  end

  local function refuse()
    local stands, why = place ~= '', nil
    if stands then
      -- This fails if the memory is full. The waiter then looks again later.
      stands, why = pcall(stand)
    end
    if not stands and is_denied(why) then
      -- Nobody would tell this waiter of a release. The error, which is not caught now, names the command.
      stand()
    end
    -- The copy of a hold has no TTL until it is taken over, so the claim's own TTL says when to look again.
    local is_copy = string.find(held, '=', 34, true)
    local free_in = is_copy and tonumber(ttl) or redis.call('PTTL', lock)
    if not stands then
      return {0, free_in}
    elseif free_in > POLL_INTERVAL and may_expire_sooner() then
      free_in = POLL_INTERVAL
    end
    return {3, free_in, can_trust_grant() and string.format('%.0f', math.max(last, now)) or nil}
  end

  if held and not own then
    return refuse()
  end
  if till(rest, 'q') > 0 then
    local first = not own and redis.pcall('ZRANGE', queue, 0, 0)[1]
    if first and first ~= called and first ~= before then
      -- A lease or a reservation has run out, and the first waiter in the queue is next.
      if hand_on(lock, queue) then
        -- If all waiters ahead were gone, the reservation is this claim's own, and it must not be queued again.
        held = redis.call('GET', lock)
        if held ~= claim .. '~' then
          return refuse()
        end
      elseif place == '' and redis.call('EXISTS', queue) == 1 then
        return {0, RESERVATION}
      end
    end
    if place ~= '' and (own or first) then
      redis.pcall('ZREM', queue, called, before)
    end
    waited_for = redis.pcall('EXISTS', queue) == 1 and '+' or ''
  end
end
-- No token is smaller than the clock, so tokens keep growing even if the counter was lost or set back: by a
-- restart, or because another server was the primary for a while, which a connection does not reveal. From 2^53 on,
-- numbers in Lua are not exact, and tokens would repeat.
if math.max(last, now) >= 9007199254740991 then
  return {2, 0}
end
local token = now > last and clock or string.format('%.0f', last + 1)
redis.call('SET', counter, token .. rest)
redis.call('SET', lock, claim .. ':' .. token .. epoch .. waited_for, 'PX', ttl)
return token
