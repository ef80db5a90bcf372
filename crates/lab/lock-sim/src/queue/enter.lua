-- script: lock-sim/enter
-- Appends an entry to a queue. Rejects a delayed request for a claim that was cleaned up.
--
-- KEYS[1] the queue   ARGV[1] owner id   ARGV[2] session   ARGV[3] "1" if the claim waits
-- ARGV[4] the name of the entry
local queue, owner, session = KEYS[1], ARGV[1], ARGV[2]
-- include live.lua
local entry = ARGV[4]
if redis.call('EXISTS', 'session:' .. session) == 0 or redis.call('ZSCORE', 'undone', owner) then
  return {0, 'over', 0}
end
local revision = redis.call('ZSCORE', queue, entry)
if not revision then
  revision = redis.call('GET', 'revision') or 0
  revision = string.format('%.0f', revision + 1)
  redis.call('SET', 'revision', revision)
  redis.call('ZADD', queue, revision, entry)
end
local predecessor, is_first = position(queue, entry)
if predecessor ~= '' and ARGV[3] ~= '1' then
  redis.call('ZREM', queue, entry)
  return {0, 'busy', 0}
end
return {tonumber(revision), predecessor, is_first}
