-- script: lock-setnx/local_handoff
-- Performs a handoff within one locker. Runs release.lua for the holder, and then acquire.lua for the next waiter.
--
-- KEYS[1...3] and ARGV[1...4] are those of acquire.lua without shard slots   ARGV[5] the holder's owner ID
--
-- Returns the results of both scripts. Works even if the memory is full.
local lock, queue, claim, ttl, holder = KEYS[1], KEYS[3], ARGV[1], ARGV[2], ARGV[5]
local held = redis.call('GET', lock) or ''
if string.sub(held, 1, 33) == holder .. ':' then
  -- include grant.lua
  local function grant_if_next()
    local waiters = string.sub(held, -1) == '+' and redis.call('ZRANGE', queue, 0, 1) or {}
    local is_next = not waiters[1] or string.sub(waiters[1], 1, 32) == claim
    return is_next and grant(lock, queue, claim, waiters[1] or '', ttl, waiters[2], redis.call('TIME'))
  end
  local ok, token = pcall(grant_if_next)
  if ok and token then
    return {1, token}
  end
end
local function release(KEYS, ARGV)
  -- include release.lua
end
local function acquire(KEYS, ARGV)
  -- include acquire.lua
end
local released = release({lock, queue}, {holder})
-- A failed acquire must not fail the release. {3, 0} makes the waiter retry immediately, and it then gets the error.
local ok, reply = pcall(acquire, KEYS, ARGV)
return {released, ok and not (type(reply) == 'table' and reply.err) and reply or {3, 0}}
