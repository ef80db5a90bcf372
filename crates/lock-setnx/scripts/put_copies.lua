-- script: lock-setnx/put_copies
-- Writes copies of held locks for a migration. A copy has no TTL, and stays until it is adopted or deleted.
--
-- KEYS[1] the marker of the slot   KEYS[2], KEYS[3]... the locks
-- ARGV[1] the expected marker
-- ARGV[2], ARGV[3]... the copies: "<owner ID>:<token>@<epoch of the token>=copy:<cluster>:<migration>"
--
-- Returns 1 if the copies were written, 0 if the marker differs.
local slot, expected = KEYS[1], ARGV[1]
if redis.call('GET', slot) ~= expected then
  return 0
end
for i = 2, #KEYS do
  redis.call('SET', KEYS[i], ARGV[i])
end
return 1
