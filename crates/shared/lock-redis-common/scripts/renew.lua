-- script: lock-redis-common/renew
-- Resets the lease of each claim to the full TTL, if the claim still holds its key. Never creates anything.
--
-- KEYS the locks   ARGV[1] TTL in ms   ARGV[2..] the owner ID of each, optionally followed by ":<token>"
--
-- Returns for each lock 1 if the lease was renewed, 0 if the claim does not hold the key.
local ttl, renewed = ARGV[1], {}
for index, lock in ipairs(KEYS) do
  local held = redis.pcall('GET', lock)
  -- Another application may have stored a different type there. That must not fail the other renewals.
  if type(held) == 'table' and not string.find(held.err, '^WRONGTYPE') then
    return held
  end
  local is_held = type(held) == 'string' and string.sub(held, 1, #ARGV[index + 1]) == ARGV[index + 1]
  -- The copy of a migrated lock has a label after "=". It must not expire before its holder has adopted it.
  renewed[index] = is_held and (string.find(held, '=', 34, true) and 1 or redis.call('PEXPIRE', lock, ttl)) or 0
end
return renewed
