-- script: lock-redlock/yield
-- Releases the vote of a claim that has no majority and keeps waiting. The claim joins the queue, or stays in it. If
-- the key is then free, it is reserved for the first waiter. Another claim's vote is never removed.
--
-- KEYS[1] the lock   KEYS[2] the queue; see queue.lua
-- ARGV[1] owner ID   ARGV[2] the suffix of the claim's queue member   ARGV[3] the ticket   ARGV[4] TTL in ms
-- ARGV[5] the claim's latest proposed token, so that a delayed request doesn't remove a vote for a newer one
--
-- Returns what release.lua returns.
local lock, queue, claim, suffix, ticket, ttl, proposed = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local value = redis.call('GET', lock)
local is_owner = value and string.sub(value, 1, 32) == claim
if is_owner then
  if tonumber(string.match(value, '%d+', 34)) > tonumber(proposed) then
    return 0
  end
  redis.call('DEL', lock)
end
-- include queue.lua
local now, member = clock(), claim .. suffix
local is_queued = pcall(enqueue, queue, member, ticket, ttl, now)
if is_queued and value and not is_owner and string.sub(value, -1) ~= '+' then
  redis.pcall('APPEND', lock, '+')
end
local freed = is_owner and 1 or 0
return (is_owner or not value) and reserve_next(lock, queue, now, member) and freed + 2 or freed
