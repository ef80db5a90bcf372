-- script: lock-redlock/yield
-- Takes back the vote of a claim that got too few votes and goes on waiting. The claim gets or keeps a place in the
-- queue. If the key is free then, the key is reserved for the first waiter. The vote of another claim stays.
--
-- KEYS[1] the lock   KEYS[2] the queue; see queue.lua
-- ARGV[1] owner id   ARGV[2] what follows the owner id in the queue   ARGV[3] the ticket   ARGV[4] TTL in ms
-- ARGV[5] the newest token that the claim has proposed; a late copy of this request spares a vote for a newer token
--
-- Returns what release.lua returns.
local lock, queue, claim, place, ticket, ttl, proposed = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local held = redis.call('GET', lock)
local own = held and string.sub(held, 1, 32) == claim
if own then
  if tonumber(string.match(held, '%d+', 34)) > tonumber(proposed) then
    return 0
  end
  redis.call('DEL', lock)
end
-- include queue.lua
local now, member = clock(), claim .. place
local stands = pcall(stand, queue, member, ticket, ttl, now)
if stands and held and not own and string.sub(held, -1) ~= '+' then
  redis.pcall('APPEND', lock, '+')
end
local freed = own and 1 or 0
return (own or not held) and hand_on(lock, queue, now, member) and freed + 2 or freed
