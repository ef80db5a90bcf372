-- script: lock-setnx/validate_markers
-- Deletes the markers if they may be older than the ones that clients last saw. That is possible after a restart
-- without an append-only file, and after the server has replicated another one, which may not have sent everything.
--
-- KEYS[1] the server run for which the markers are valid: "<run ID> <replication ID> <1 if it had an append-only
--         file>". A stored value may have no replication ID
-- KEYS[2], KEYS[3]... the markers
-- ARGV[1] the server's run ID   ARGV[2] "1" if the server has an append-only file
-- ARGV[3] the replication ID: a number that changes when the server replicates another one, or 0 if it never did
--
-- Returns 1 if the markers were deleted, else 0.
local validated_run, run, has_aof, replication_id = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local stored, lost = redis.call('GET', validated_run), 0
local current = run .. ' ' .. replication_id .. ' ' .. has_aof
if stored == current then
  return 0
end
if stored then
  local restarted = string.match(stored, '^%S+') ~= run
  local may_have_lost_data = restarted and (string.sub(stored, -1) ~= '1' or has_aof ~= '1')
  -- If no replication ID is stored, it counts as unchanged within a run, and as changed after a restart.
  local stored_id = string.match(stored, ' (%d+) ') or not restarted and replication_id
  if may_have_lost_data or replication_id ~= '0' and replication_id ~= stored_id then
    redis.call('DEL', unpack(KEYS, 2))
    lost = 1
  end
end
redis.call('SET', validated_run, current)
return lost
