-- script: lock-redis-common/require_handshake
-- Is prepended to scripts that depend on the server's data, so that they only run after a handshake has validated the
-- data and loaded them. A call without keys only loads the script.
if #KEYS == 0 then
  return
end
local info, expected = redis.call('INFO', 'replication'), {}
-- A replica's data may be out of date.
if not string.find(info, 'role:master', 1, true) then
  return redis.error_reply('READONLY the server is a replica')
end
-- A server keeps its connections and scripts while it replicates another server, which may be an older copy of itself.
-- It then has that server's data, and a different replication ID; see `ServerRun`.
if not string.find(info, 'second_repl_offset:-1', 1, true) then
  local id = string.match(info, 'master_replid:(%x%x%x%x%x%x%x%x)')
  expected[1] = string.format(' %.0f ', math.max(tonumber(id or '1', 16), 1))
end
-- Up to Redis 6.2, scripts are replicated and survive a restart, so the run ID has to be checked too.
if not redis.REDIS_VERSION_NUM then
  expected[#expected + 1] = string.match(redis.call('INFO', 'server'), 'run_id:(%x+)')
end
if expected[1] then
  -- `Script::require_handshake` replaces the placeholder with the command that reads the validated IDs.
  local validated = redis.call(READ_VALIDATED)
  if type(validated) == 'table' then
    validated = string.format('%s %s ', tostring(validated[1]), tostring(validated[2]))
  end
  for _, id in ipairs(expected) do
    if not string.find(validated or '', id, 1, true) then
      return redis.error_reply('NOSCRIPT the server has other data than those that were judged')
    end
  end
end
