-- script: lock-redlock/acquire
-- Gives this server's vote to a claim, or says why not. A server runs scripts one after the other, so the order in
-- which requests arrive decides between claims:
--
-- 1. A server that forgot its votes, or where the slot of the key is not open, votes for nobody.
-- 2. If another claim has the vote, the answer is "busy".
-- 3. If the key is free but there are waiters, the key is reserved for the first of them. The answer to all other
--    claims is "next".
-- 4. If the token is not newer than every token known here, the answer is "stale". The claim asks again with a larger
--    token.
-- 5. Otherwise the claim gets the vote for the time of its TTL, and the fence counter rises to its token.
--
-- A refused claim that waits gets a place in the queue. A claim that already has a majority asks for the other votes
-- too. Step 3 does not stop such a claim, nor does step 4 once the claim has sent back the newest token that this
-- server told.
--
-- KEYS[1] the lock: "<owner id>:<token>", followed by "+" if somebody waits for its release; with slots, see value.rs
-- KEYS[2] what this server remembers; see check_metadata.lua
-- KEYS[3] the queue; see queue.lua
-- ARGV[1] owner id   ARGV[2] TTL in ms
-- ARGV[3] what a refused claim does: "come" into the queue, "wait" on there, or "go". A claim that has a majority sends
--         the newest token that this server told, or 0. Until that claim ends, no waiter can get a majority, and no
--         holder can take over a copied hold that is here, so neither keeps the vote from the claim
-- ARGV[4] the field of the lock's fence counter   ARGV[5] the token that the claim proposes
-- With slots, else nothing or "":
-- ARGV[6] the epoch in which the slot must be open   ARGV[7] the slot's register; see prepare.lua
-- Only from a claim that may have a place in the queue:
-- ARGV[8] what follows the owner id there   ARGV[9] the ticket, or the time at which the claim comes in microseconds
--
-- Returns the token of the vote, or
--   {"busy", ms until the holder's lease ends or -1 if nothing ends it, the holder's owner id}
--   {"next", ms until the reservation ends, the owner id of the waiter that is next}
--   {"stale", the newest token, ""}
--   {"forgot", 0, the mark of the loss, or "" before check_metadata.lua set a mark}
--   {"closed", 0, ""} if the slot is not open here
--   {"foreign", 0, ""} if another program keeps something under the name of the lock
-- After "busy" and "next", " <ticket>" follows the owner id if this claim has a place in the queue.
local lock, memory, queue = KEYS[1], KEYS[2], KEYS[3]
local claim, ttl, refused, field, proposed, epoch, register, place, came =
  ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5], ARGV[6], ARGV[7], ARGV[8], ARGV[9]
local told = tonumber(refused)
if epoch == '' then
  epoch = nil
end
local floor, forgot, counter, accepted, learned
if epoch then
  floor, forgot, counter, accepted, learned = unpack(redis.call('HMGET', memory, 'floor', 'forgot', field,
    register .. ' accepted', register .. ' learned'))
else
  floor, forgot, counter = unpack(redis.call('HMGET', memory, 'floor', 'forgot', field))
end
if forgot or not floor then
  -- Without its memory, this server could vote for a second claim, and for a token older than one it has voted for.
  return {'forgot', 0, forgot or ''}
end
if epoch then
  -- Both markers must say that the slot is open: the accepted marker may never be agreed on, and the learned marker may
  -- be out of date.
  local open = 'open ' .. epoch
  for _, proposal in ipairs({accepted or '', learned or ''}) do
    if string.match(proposal, '^%S+ (.*)$') ~= open then
      return {'closed', 0, ''}
    end
  end
end
local held = redis.call('GET', lock)
local own, other, waited_for = false, nil, ''
if held then
  local owner, token, label, plus = string.match(held, '^(%x+):(%d+)([^+]*)(%+?)$')
  if not owner or (epoch == nil) ~= (label == '') then
    return {'foreign', 0, ''}
  end
  own, waited_for = owner == claim, plus
  if own and tonumber(token) >= tonumber(proposed) then
    -- The same claim asks again, because the first reply was lost.
    return token
  end
  -- A copied hold can be taken over in one epoch only, and never once another claim has a majority.
  local copied_for = string.match(label, '=(%d+):')
  local is_void = copied_for and (copied_for ~= epoch or told)
  other = not own and not is_void and owner
end
-- A claim that has this vote already only proposes a larger token, as another server demanded. No waiter comes first
-- then.
local is_waited_for = not own and redis.call('EXISTS', queue) == 1
if other or is_waited_for and not told then
  -- This removes at most the place in which a waiter that is told of its turn by now could not be told. But a replica
  -- refuses to write, and its primary may have given its vote to another claim long ago.
  local written = redis.pcall('ZREM', queue, place ~= '?' and claim .. '?' or '')
  if type(written) == 'table' and string.find(written.err, 'READONLY', 1, true) then
    return written
  end
  -- include queue.lua
  local now, comes, member, stands = clock(), refused == 'come', place and claim .. place, ''
  if comes or refused == 'wait' then
    if other and waited_for == '' and is_denied(redis.pcall('APPEND', lock, '+')) then
      redis.call('APPEND', lock, '+')
    end
    -- This fails if the server's memory is full. The waiter then looks again.
    local stood, ticket = pcall(stand, queue, member, came, ttl, now, comes)
    if not stood and is_denied(ticket) then
      -- Nobody would tell this waiter of a release. The error, which is not caught now, names the command.
      stand(queue, member, came, ttl, now, comes)
    end
    stands = stood and ' ' .. ticket or ''
  elseif member then
    redis.pcall('ZREM', queue, member, '~' .. member)
  end
  if other then
    -- A copied hold has no end until its holder takes it over.
    local left = string.find(held, '=', 1, true) and tonumber(ttl) or redis.call('PTTL', lock)
    return {'busy', left, other .. stands}
  end
  -- The key is free, and the first waiter is next, also if a lease or a reservation ended without a release.
  local reserved, left = hand_on(lock, queue, now, member)
  if reserved and reserved ~= claim then
    return {'next', left, reserved .. stands}
  end
end
local newest, mark = math.max(tonumber(floor), tonumber(counter or 0)), proposed
if tonumber(mark) <= newest then
  if told ~= newest then
    return {'stale', string.format('%.0f', newest), ''}
  end
  -- The claim has a majority, and the order of tokens rests on that majority. Other claims have asked here since with
  -- newer tokens, but the holder needs this vote once another server fails. The counter rises by one, so that a late
  -- copy of this request is refused.
  mark = string.format('%.0f', newest + 1)
end
if is_waited_for then
  -- A claim with a majority may get a vote that is reserved for another. That reservation ends: the release would take
  -- its waiter for told, or for one that did not come.
  local member, first = claim .. (place or ''), told and redis.pcall('ZRANGE', queue, 0, 0)[1]
  redis.pcall('ZREM', queue, member, string.match(first or '', '^~.*') or '~' .. member)
  waited_for = redis.call('EXISTS', queue) == 1 and '+' or ''
  -- The queue expires a second after twice the TTL of its waiters (see `stand`), so this finds one with a longer TTL.
  if (tonumber(redis.pcall('PTTL', queue)) or 0) > 2 * tonumber(ttl) + 1000 then
    -- include queue.lua
    wake_first(lock, queue)
  end
end
local token = proposed
if epoch then
  token = token .. '@' .. epoch
end
redis.call('HSET', memory, field, mark)
redis.call('SET', lock, claim .. ':' .. token .. waited_for, 'PX', ttl)
return proposed
