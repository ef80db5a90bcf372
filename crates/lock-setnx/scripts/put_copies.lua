-- script: lock-setnx/put_copies
-- Writes copies of holds. A copy has no TTL: it stays until its holder takes it over or somebody deletes it.
--
-- KEYS[1] the marker of the slot   KEYS[2], KEYS[3]... the locks
-- ARGV[1] what the marker must be
-- ARGV[2], ARGV[3]... the copies: "<owner id>:<token>@<epoch of the token>=copy:<cluster>:<move>"
--
-- Returns 1 if the copies were written, 0 if the marker differs.
local slot, open = KEYS[1], ARGV[1]
if redis.call('GET', slot) ~= open then
  return 0
end
for i = 2, #KEYS do
  redis.call('SET', KEYS[i], ARGV[i])
end
return 1
