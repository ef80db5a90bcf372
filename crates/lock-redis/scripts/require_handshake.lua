-- script: lock-redis/require_handshake
-- Stands before scripts that trust the server's data. They run only where a handshake has judged the data and left the
-- script. A call without keys leaves the script, and does nothing else.
if #KEYS == 0 then
  return
end
local told, expected = redis.call('INFO', 'replication'), {}
-- The primary may have promised something else meanwhile.
if not string.find(told, 'role:master', 1, true) then
  return redis.error_reply('READONLY the server is a replica')
end
-- A server keeps its connections and its scripts while it replicates another, which may be an older copy of itself. The
-- data are those of the other server then, and their line is another one; see `ServerRun`.
if not string.find(told, 'second_repl_offset:-1', 1, true) then
  local id = string.match(told, 'master_replid:(%x%x%x%x%x%x%x%x)')
  expected[1] = string.format(' %.0f ', math.max(tonumber(id or '1', 16), 1))
end
-- Up to 6.2 a replica gets the scripts of its primary, and a restarted server keeps its own. So the run id decides
-- there.
if not redis.REDIS_VERSION_NUM then
  expected[#expected + 1] = string.match(redis.call('INFO', 'server'), 'run_id:(%x+)')
end
if expected[1] then
  local judged = redis.call(JUDGED)
  judged = type(judged) == 'table' and string.format('%s %s ', tostring(judged[1]), tostring(judged[2])) or judged
  for _, one in ipairs(expected) do
    if not string.find(judged or '', one, 1, true) then
      return redis.error_reply('NOSCRIPT the server has other data than those that were judged')
    end
  end
end
