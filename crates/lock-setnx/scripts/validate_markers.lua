-- script: lock-setnx/validate_markers
-- Deletes the markers if they may be older than what clients were told last. That is possible after a restart, unless
-- the server logged each write, and after the server replicated another, which may not have sent everything.
--
-- KEYS[1] the run of the server for which the markers are true: "<run id> <line> <1 if each write was logged in that
--         run>"; earlier versions write no line
-- KEYS[2], KEYS[3]... the markers
-- ARGV[1] the server's run id   ARGV[2] "1" if the server logs each write
-- ARGV[3] the line: a number that changes when the server replicates another, and 0 if the server never did
--
-- Returns 1 if the markers were deleted, else 0.
local judged, run, logs, line = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local known, lost = redis.call('GET', judged), 0
local present = run .. ' ' .. line .. ' ' .. logs
if known == present then
  return 0
end
if known then
  local restarted = string.match(known, '^%S+') ~= run
  local forgot = restarted and (string.sub(known, -1) ~= '1' or logs ~= '1')
  -- If no line was written, the line counts as unchanged within a run, and as changed after a restart.
  local known_line = string.match(known, ' (%d+) ') or not restarted and line
  if forgot or line ~= '0' and line ~= known_line then
    redis.call('DEL', unpack(KEYS, 2))
    lost = 1
  end
end
redis.call('SET', judged, present)
return lost
