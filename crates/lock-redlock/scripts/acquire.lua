-- script: lock-redlock/acquire
-- Grants this server's vote to a claim, or returns why it can't. Redis runs scripts one at a time, so the order in
-- which requests arrive decides between claims:
--
-- 1. If the server has lost its data, or the key's slot is not open here, it doesn't vote.
-- 2. If another claim has the vote, the response is "busy".
-- 3. If the key is free but has waiters, it is reserved for the first one. All other claims get "next".
-- 4. If the token is not newer than every token known here, the response is "stale". The client retries with a larger
--    token.
-- 5. Otherwise the claim gets the vote for its TTL, and the token counter is raised to its token.
--
-- A rejected claim that waits is added to the queue. A holder, which already has a majority, requests the remaining
-- votes too. It skips step 3, and also step 4 if it sends back the counter from this server's "stale" response.
--
-- KEYS[1] the lock: "<owner ID>:<token>", followed by "+" if it has waiters; see value.rs for sharded locks
-- KEYS[2] this server's metadata; see check_metadata.lua
-- KEYS[3] the queue; see queue.lua
-- ARGV[1] owner ID   ARGV[2] TTL in ms
-- ARGV[3] what to do if the key is busy: join the queue ("come"), stay in it ("wait"), or give up ("go"). A holder
--         instead sends the counter that this server returned, or 0. While it holds the lock, no waiter can get a
--         majority and no copied lock can be adopted, so neither of those blocks its vote
-- ARGV[4] the metadata field of the lock's token counter   ARGV[5] the proposed token
-- For sharded locks, and otherwise missing or "":
-- ARGV[6] the epoch in which the slot must be open   ARGV[7] the slot's register; see prepare.lua
-- Only for a claim that may be queued:
-- ARGV[8] the suffix of its queue member   ARGV[9] its ticket, or its arrival time in microseconds
--
-- Returns the granted token, or
--   {"busy", ms until the holder's lease expires or -1 if it has no TTL, the holder's owner ID}
--   {"next", ms until the reservation expires, the owner ID of the next waiter}
--   {"stale", the newest token, ""}
--   {"forgot", 0, the loss ID, or "" until check_metadata.lua has assigned one} if this server has lost its data
--   {"closed", 0, ""} if the slot is not open here
--   {"foreign", 0, ""} if another application stores its own data under the lock's name
-- For "busy" and "next", " <ticket>" follows the owner ID if this claim is queued.
local lock, metadata, queue = KEYS[1], KEYS[2], KEYS[3]
local claim, ttl, on_busy, field, proposed, epoch, register, suffix, arrival =
  ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5], ARGV[6], ARGV[7], ARGV[8], ARGV[9]
local holder_counter = tonumber(on_busy)
if epoch == '' then
  epoch = nil
end
local floor, loss_id, counter, accepted, learned
if epoch then
  floor, loss_id, counter, accepted, learned = unpack(redis.call('HMGET', metadata, 'floor', 'forgot', field,
    register .. ' accepted', register .. ' learned'))
else
  floor, loss_id, counter = unpack(redis.call('HMGET', metadata, 'floor', 'forgot', field))
end
if loss_id or not floor then
  -- After a data loss, this server could vote for a second holder, or for a token older than one it has granted.
  return {'forgot', 0, loss_id or ''}
end
if epoch then
  -- Both markers must show that the slot is open: the accepted one may never be agreed on, and the learned one may be
  -- out of date.
  local open = 'open ' .. epoch
  for _, proposal in ipairs({accepted or '', learned or ''}) do
    if string.match(proposal, '^%S+ (.*)$') ~= open then
      return {'closed', 0, ''}
    end
  end
end
local value = redis.call('GET', lock)
local is_owner, other_owner, waiter_flag = false, nil, ''
if value then
  local owner, token, label, stored_flag = string.match(value, '^(%x+):(%d+)([^+]*)(%+?)$')
  if not owner or (epoch == nil) ~= (label == '') then
    return {'foreign', 0, ''}
  end
  is_owner, waiter_flag = owner == claim, stored_flag
  if is_owner and tonumber(token) >= tonumber(proposed) then
    -- This is a retry, because the first response was lost.
    return token
  end
  -- A copied lock can only be adopted in one epoch, and never once another claim has a majority.
  local copy_epoch = string.match(label, '=(%d+):')
  local is_obsolete = copy_epoch and (copy_epoch ~= epoch or holder_counter)
  other_owner = not is_owner and not is_obsolete and owner
end
-- A claim that already has this vote is only raising its token because another server required that, so waiters don't
-- take precedence.
local has_waiters = not is_owner and redis.call('EXISTS', queue) == 1
if other_owner or has_waiters and not holder_counter then
  -- This removes the polling entry of a waiter that can now be notified, if there is one. It also detects a replica,
  -- which rejects writes, and whose primary may have voted for another claim long ago.
  local written = redis.pcall('ZREM', queue, suffix ~= '?' and claim .. '?' or '')
  if type(written) == 'table' and string.find(written.err, 'READONLY', 1, true) then
    return written
  end
  -- include queue.lua
  local now, is_joining, member, ticket_suffix = clock(), on_busy == 'come', suffix and claim .. suffix, ''
  if is_joining or on_busy == 'wait' then
    if other_owner and waiter_flag == '' and is_denied(redis.pcall('APPEND', lock, '+')) then
      redis.call('APPEND', lock, '+')
    end
    -- This fails if the server is out of memory. The waiter then polls.
    local is_queued, ticket = pcall(enqueue, queue, member, arrival, ttl, now, is_joining)
    if not is_queued and is_denied(ticket) then
      -- This waiter would never be notified. Repeat the call without pcall, so that the error names the denied command.
      enqueue(queue, member, arrival, ttl, now, is_joining)
    end
    ticket_suffix = is_queued and ' ' .. ticket or ''
  elseif member then
    redis.pcall('ZREM', queue, member, '~' .. member)
  end
  if other_owner then
    -- A copied lock has no TTL until its holder adopts it.
    local remaining = string.find(value, '=', 1, true) and tonumber(ttl) or redis.call('PTTL', lock)
    return {'busy', remaining, other_owner .. ticket_suffix}
  end
  -- The key is free. The first waiter is next, even if a lease or a reservation expired without a release.
  local reserved, remaining = reserve_next(lock, queue, now, member)
  if reserved and reserved ~= claim then
    return {'next', remaining, reserved .. ticket_suffix}
  end
end
local newest, new_counter = math.max(tonumber(floor), tonumber(counter or 0)), proposed
if tonumber(new_counter) <= newest then
  if holder_counter ~= newest then
    return {'stale', string.format('%.0f', newest), ''}
  end
  -- The claim already has a majority, which guarantees the order of tokens. Other claims have since raised the counter
  -- here, but the holder needs this vote in case another server fails. Increment the counter, so that a delayed
  -- duplicate of this request is rejected.
  new_counter = string.format('%.0f', newest + 1)
end
if has_waiters then
  -- A holder can get a vote that is reserved for a waiter. Remove that reservation, or the release would assume that
  -- the waiter has already been notified, or has missed its turn.
  local member, first = claim .. (suffix or ''), holder_counter and redis.pcall('ZRANGE', queue, 0, 0)[1]
  redis.pcall('ZREM', queue, member, string.match(first or '', '^~.*') or '~' .. member)
  waiter_flag = redis.call('EXISTS', queue) == 1 and '+' or ''
  -- The queue expires a second after twice the TTL of its waiters (see `enqueue`), so this finds one with a longer TTL.
  if (tonumber(redis.pcall('PTTL', queue)) or 0) > 2 * tonumber(ttl) + 1000 then
    -- include queue.lua
    wake_first(lock, queue)
  end
end
local token = proposed
if epoch then
  token = token .. '@' .. epoch
end
redis.call('HSET', metadata, field, new_counter)
redis.call('SET', lock, claim .. ':' .. token .. waiter_flag, 'PX', ttl)
return proposed
