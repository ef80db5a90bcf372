-- script: lock-setnx/adopt
-- Adopts the copy of a migrated lock: gives it a lease, and removes its label.
--
-- KEYS[1] the lock   KEYS[2] the marker of its slot
-- ARGV[1] owner ID   ARGV[2] TTL in ms   ARGV[3] the expected marker
--
-- Returns {1, ""} if the claim now holds the key, {0, ""} if the server has no lock for the claim, or {4, marker or ""}
-- if the marker differs.
local lock, slot, claim, ttl, open = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3]
local held = redis.call('GET', lock)
local own = held and string.sub(held, 1, 32) == claim and string.sub(held, 33, 33) == ':'
if own and not string.find(held, '=', 34, true) then
  -- The copy was already adopted, but the response was lost.
  redis.call('PEXPIRE', lock, ttl)
  return {1, ''}
end
local marker = redis.call('GET', slot)
if marker ~= open then
  return {4, marker or ''}
end
if not own then
  return {0, ''}
end
redis.call('SET', lock, (string.gsub(held, '=[^+]*', '')), 'PX', ttl)
return {1, ''}
