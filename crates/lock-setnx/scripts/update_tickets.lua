-- script: lock-setnx/update_tickets
-- Updates the tickets of one caller in the queue of a semaphore, and offers free permits. See permits.lua.
--
-- Releases keep `free` up to date. Permits that become free in any other way are found by a scan: expired leases,
-- unused offers, and releases that bypass the queue. All callers share the scan, and a request checks one page at most.
--
-- A caller that doesn't wait gets the index of a permit that no waiter needs. Neither its ticket nor an offer is
-- stored, so it delays no other client if it is cancelled.
--
-- ARGV[1] "try" for one ticket that doesn't wait, else "wait"   ARGV[2] the number of permits
-- ARGV[3] " <channel> <mailbox>"   ARGV[4] "1" if the caller is subscribed to that channel
-- ARGV[5] the index at which to continue the scan, "0" at first
-- ARGV[6] how much longer than usual an offer to these tickets must last, in ms
-- Then four for each ticket: its ID, "1" if it needs a permit, the index that it has tried or "", its position or ""
-- The last three are those of permits.lua
--
-- Returns the index at which the caller must continue the scan, or "0". Then three for each ticket that needs a permit:
-- its ID, its position or "", and the index that is offered to it or "".
local is_try, count, recipient, is_subscribed = ARGV[1] == 'try', tonumber(ARGV[2]), ARGV[3], ARGV[4] == '1'
-- include permits.lua

-- How many permits one request checks, which takes a few milliseconds.
local PAGE_SIZE = 1024
-- How long a scan is trusted, in ms. This is a little less than the time between a waiter's polls.
local SCAN_TTL = 900
-- The size up to which a scan is cheap. Clients that release without updating `free` have no larger semaphores.
local MAX_EXACT = 64
local FIRST_TICKET = 7

local time, has_waiters = redis.call('TIME'), redis.call('EXISTS', tickets) == 1
local now, own, waiting = time[1] * 1000000 + time[2], {}, {}
for i = FIRST_TICKET, is_try and 0 or #ARGV - 3, 4 do
  local id, is_active, tried, position = ARGV[i], ARGV[i + 1] == '1', ARGV[i + 2], ARGV[i + 3]
  local member, other = id .. ' ' .. ARGV[2], id .. ' ' .. ARGV[2] .. recipient
  if is_subscribed then
    member, other = other, member
  end
  local offered = redis.call('GET', offer_to(id))
  if offered and (offered == tried or not is_active) then
    redis.call('DEL', offer_to(id))
    if offered ~= tried and redis.call('GET', offer_of(offered)) == id then
      mark_free(offered)
    end
    offered = nil
  end
  if not is_active then
    redis.call('ZREM', tickets, member, other)
  else
    if ARGV[6] ~= '0' then
      redis.call('SET', grace_of(id), ARGV[6], 'PX', QUEUE_TTL)
    end
    if not offered then
      if position == '' then
        position = redis.call('ZSCORE', tickets, member) or string.format('%.0f', now + #waiting)
      end
      redis.call('ZADD', tickets, position, member)
      redis.call('PEXPIRE', tickets, QUEUE_TTL)
      redis.call('ZREM', tickets, other)
    end
    own[id], waiting[#waiting + 1] = true, {id = id, member = member, position = position}
  end
end

-- Returns an index in `free` whose permit is neither held nor offered. It is random, so that concurrent callers rarely
-- try the same one.
local function random_free()
  local random = tonumber(string.sub(ARGV[FIRST_TICKET], -7), 16) + time[2]
  local rank = random % count
  while true do
    local index = redis.call('ZRANGE', free, rank, rank)[1]
    if index and tonumber(index) < count then
      if check_free(index) then
        return index
      end
    elseif rank == 0 then
      return nil
    else
      rank = random % rank
    end
  end
end

local suggested
local function needs_permit()
  if is_try then
    suggested = random_free()
    return not suggested
  end
  for _, ticket in ipairs(waiting) do
    if redis.call('ZSCORE', tickets, ticket.member) then
      return true
    end
  end
  return false
end

make_offers(own)
local resume = 0
if needs_permit() then
  -- A "try" only fails after a scan of its own, unless that is expensive, or any permit that it finds would go to a
  -- waiter anyway.
  local is_exact = is_try and count <= MAX_EXACT and not has_waiters
  local from = is_exact and 0 or math.max(tonumber(ARGV[5]), tonumber(redis.call('GET', scanned) or 0))
  if from < count then
    local to, found = math.min(from + PAGE_SIZE, count), {}
    for number = from, to - 1 do
      local index = string.format('%d', number)
      if redis.call('EXISTS', lock_of(index)) == 0 then
        found[#found + 1], found[#found + 2] = index, index
      end
    end
    redis.call('SET', scanned, to, 'PX', SCAN_TTL)
    if found[1] then
      redis.call('ZADD', free, unpack(found))
      redis.call('PEXPIRE', free, QUEUE_TTL)
      make_offers(own)
    end
    resume = needs_permit() and to < count and to or 0
  end
end

local result = {string.format('%d', resume)}
if is_try then
  -- Removes nothing, but fails on a replica, whose primary may have freed a permit long ago.
  redis.call('ZREM', free, '')
  return {result[1], ARGV[FIRST_TICKET], '', suggested or ''}
end
for _, ticket in ipairs(waiting) do
  for _, part in ipairs({ticket.id, ticket.position, redis.call('GET', offer_to(ticket.id)) or ''}) do
    result[#result + 1] = part
  end
end
return result
