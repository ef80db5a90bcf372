-- script: lock-redis-common/look
-- Checks the server without asking for a lock, and passes on what the client knows; see check_server.lua.
--
-- KEYS[1] the open key   ARGV pairs of a field of `report` and its value
--
-- Returns {the server's ID, 1 if the report has renewed the term, 1 if the server needs a term}.
-- include check_server.lua
local report = {}
for i = 1, #ARGV, 2 do
  report[ARGV[i]] = ARGV[i + 1]
end
local refusal, id, is_proven, is_replicated = check_server(KEYS[1], 'look', report)
return refusal or {id, is_proven and 1 or 0, is_replicated and 1 or 0}
