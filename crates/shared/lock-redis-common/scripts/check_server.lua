-- script: lock-redis-common/check_server
-- Decides whether this server may grant and renew locks. "The gate" in docs/internals/backends.md has the rules.
--
-- open_key  "<stem>#open:<TTL in ms>:<minimum number of replicas>", followed by flags; see `Gate::new`
-- purpose   "grant", "renew", "read", or "look" if the caller needs no decision
-- report    for a look, what the client knows. Each field is optional:
--             local_port   the port of a loopback address, or "socket"
--             replicated   the ID of the last server behind the client's URL that had replicas
--             earlier_ttl  the TTL of leases that this server may have forgotten
--             id, time, offset, witness   a sample from LOCKTERM, and who has led the client here since it was taken
--
-- Returns an error reply or nil, the server's ID, whether the sample has renewed the term, and whether the server needs
-- a term. The errors are:
--   LOCKTERM <ID> <time> <offset> <ms left of the term> <replicas expected> <replicas online>
--   LOCKPAUSE <ms left> <cause> <"new" if this request has started the pause, else "margin" or "waiting">
--   LOCKEVICT <maxmemory-policy>
local function check_server(open_key, purpose, report)
  -- All times are in ms. A cluster node that is cut off stops by itself, at most half a node timeout late.
  local TERM, CLUSTER_MARGIN, KEEP_REPLICAS, KEEP_SETTINGS = 3000, 7500, 600000, 3600000
  local FIELDS = {
    'run', 'line', 'syncs', 'cause', 'since', 'margin', 'earlier_ttl', 'term', 'ask_at',
    'ttl', 'ttl_at', 'minimum', 'minimum_at', 'replicas', 'replicas_at', 'empty_at', 'unsure_until',
  }
  report = report or {}
  local stem, ttl, minimum, flags = string.match(open_key, '^(.*)#open:(%d+):(%d+)(.*)')
  local in_cluster, skips_pause = string.sub(stem, -1) == '}', string.find(flags, ':no-pause', 1, true)
  local function read_info(...)
    local text = redis.pcall('INFO', ...)
    return type(text) == 'string' and text or ''
  end
  local info = read_info()
  local function field(name)
    -- A plain search is several times faster than a pattern.
    local _, at = string.find(info, '\n' .. name .. ':', 1, true)
    return at and string.match(info, '^[^\r]*', at + 1)
  end
  if field('role') == 'slave' then
    return redis.error_reply('READONLY the server is a replica')
  end
  -- The "@" keeps an ID from being read as a number.
  local run, line = '@' .. (field('run_id') or ''), '@' .. (field('master_replid') or '')
  local was_replica = (field('second_repl_offset') or '-1') ~= '-1'
  -- A user who can't run INFO must not overwrite what the others have found.
  local state_key, state = stem .. (run == '@' and '#server:unknown' or '#server'), {}
  for name, value in string.gmatch(redis.call('GET', state_key) or '', '(%S+)=(%S+)') do
    state[name] = tonumber(value) or value
  end
  local is_other_run = state.run ~= run or was_replica and state.line ~= line
  local commands = is_other_run and not was_replica and read_info('commandstats') or ''
  local time = redis.call('TIME')
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  -- The clock may have been set back.
  state.term = state.term and state.term <= now + TERM and state.term or 0
  state.since = state.since and math.min(state.since, now)

  -- Tools that read the replication stream have port 0. A dead replica can stay online next to its successor.
  local online, alive, acks = 0, 0, 0
  local pattern = ',port=[1-9]%d*,state=online,offset=(%d+),lag=(%-?%d+)'
  for offset, lag in string.gmatch(in_cluster and '' or info, pattern) do
    online, alive = online + 1, alive + (tonumber(lag) <= 2 and 1 or 0)
    acks = acks + (tonumber(offset) > (tonumber(report.offset) or math.huge) and 1 or 0)
  end

  -- Rule 1: start a pause if the server may lack a lease.
  local function recent(name)
    return state[name] and now < state[name .. '_at'] + state[name] + KEEP_SETTINGS and state[name] or 0
  end
  local raises_minimum = tonumber(minimum) > recent('minimum')
  if raises_minimum and online < minimum / 2 then
    -- A minimum applies to all clients once it is stored, so a mistaken one must not be.
    local refusal = string.format('LOCKTERM %s 0 0 0 %d %d', run .. line, minimum, online)
    return purpose ~= 'look' and redis.error_reply(refusal), run .. line
  end
  -- A replica that has been a primary, or has followed another one, can only come back with a sync.
  local syncs = in_cluster and 0 or (field('sync_full') or 0) + (field('sync_partial_ok') or 0)
  local has_replicas = (state.replicas or 0) > 0 or string.find(info, ',port=[1-9]%d*,state=')
  local may_have_been_replaced = has_replicas and syncs ~= state.syncs and (now >= state.term or recent('minimum') > 0)
  local is_new = is_other_run or may_have_been_replaced or raises_minimum
  if is_new then
    state.empty_at = state.empty_at or not state.run and now or nil
    state.cause = not state.run and 'empty' or is_other_run and 'restart' or 'replicas'
    state.earlier_ttl, state.term, state.since, state.ask_at = recent('ttl'), 0, nil, 0
  end
  state.run, state.line, state.syncs = run, line, syncs
  state.earlier_ttl = math.max(state.earlier_ttl, tonumber(report.earlier_ttl) or 0)
  for name, value in pairs({ttl = tonumber(ttl), minimum = tonumber(minimum)}) do
    if value >= recent(name) then
      state[name], state[name .. '_at'] = value, now
    end
  end

  -- Rule 2: renew the term if the sample shows that no other server was the primary.
  local was_replicated = report.replicated and report.replicated ~= '' and report.replicated ~= run .. line
  if was_replicated and now < (state.empty_at or 0) + KEEP_REPLICAS then
    -- The number of replicas was lost with the data, and one that never returns may have been promoted.
    state.unsure_until = now + KEEP_REPLICAS
  end
  local is_unsure = state.unsure_until
  local has_had_replica = is_unsure or field('repl_backlog_active') == '1' or string.find(flags, ':sentinel', 1, true)
  if alive >= (state.replicas or 0) then
    state.replicas, state.replicas_at = alive, now
  end
  local replicas = in_cluster and 0 or math.max(state.replicas, online, has_had_replica and 1 or 0, state.minimum)
  if replicas > 0 and state.margin == 0 and state.since and now < state.since + state.ttl then
    -- The pause has started on the assumption that there are no other servers.
    state.term, state.since = 0, nil
  end
  local needed = ({sentinels = 0, address = math.floor(replicas / 2)})[report.witness or '']
    or is_unsure and math.huge or replicas
  local sampled = report.id == run .. line and tonumber(report.time)
  local is_proven = sampled and sampled <= now and now < sampled + TERM
    and acks >= math.max(needed, math.ceil(state.minimum / 2))
  local proven_at = replicas == 0 and now or is_proven and sampled
  if proven_at and proven_at + TERM > state.term then
    -- After a slow proof, the request that follows it must not be asked for the next one.
    state.term, state.ask_at = proven_at + TERM, math.max(proven_at + TERM / 2, now + 250)
  end
  if is_proven and now > state.replicas_at + KEEP_REPLICAS then
    state.replicas, state.replicas_at = online, now
  end
  if is_proven and now > (state.unsure_until or now) then
    state.unsure_until = nil
  end
  if proven_at and not state.since then
    state.since = now
    state.margin = replicas > 0 and TERM or in_cluster and was_replica and CLUSTER_MARGIN or 0
  end

  local function has_run(command)
    return commands == '' or string.find(commands, '\ncmdstat_' .. command, 1, true)
  end
  -- Rule 3: nothing else has served a local port since the server started. Every grant calls TIME, so without such a
  -- call, no lease can have been deleted since then either. That requires statistics that were never reset.
  local is_local = report.local_port == 'socket' or report.local_port == (field('tcp_port') or '')
  if is_local and replicas == 0 and not (has_run('time:') or has_run('config|resetstat') or has_run('config:')) then
    state.since = now - 1000 * math.max((tonumber(field('uptime_in_seconds')) or 0) - 1, 0)
  end
  -- The servers that test-cluster creates have this mark until they restart.
  if field('errorstat_LOCKTESTSERVER') and not has_run('flush') then
    state.since, state.margin = 0, 0
  end

  local term_left = state.term - now
  local margin_left = skips_pause and 0 or state.since and state.since + state.margin - now or math.huge
  local pause_left = skips_pause and 0 or margin_left + math.max(tonumber(ttl), state.earlier_ttl)
  local policy = not string.find(flags, ':evictable', 1, true) and field('maxmemory_policy') or 'noeviction'
  local function pause(left, phase)
    return string.format('LOCKPAUSE %.0f %s %s', left, state.cause, phase or margin_left > 0 and 'margin' or 'waiting')
  end
  local refusal
  if purpose == 'look' then
    refusal = nil
  elseif term_left <= 0 or now >= state.ask_at then
    -- One caller renews the term early, so that the others don't have to wait.
    state.ask_at = state.term
    refusal = string.format('LOCKTERM %s %.0f %s %.0f %d %d',
      run .. line, now, field('master_repl_offset') or 0, math.max(term_left, 0), replicas, online)
  elseif purpose == 'grant' and policy ~= 'noeviction' then
    refusal = 'LOCKEVICT ' .. policy
  elseif purpose == 'grant' and pause_left > 0 then
    refusal = pause(pause_left, is_new and 'new')
  elseif purpose == 'renew' and margin_left > 0 then
    -- The previous primary could still grant a key whose lease expires there before its term does.
    for _, key in ipairs(KEYS) do
      local lease_left = redis.call('PTTL', key)
      if lease_left >= 0 and lease_left < margin_left then
        refusal = pause(lease_left)
      end
    end
  end

  local words = {}
  for _, name in ipairs(FIELDS) do
    local value = state[name]
    words[#words + 1] = value and name .. '=' .. (type(value) == 'number' and string.format('%.0f', value) or value)
  end
  if refusal or purpose == 'look' then
    -- After DEL, Redis accepts the write even if its memory is full. Replicas acknowledge it to confirm a sample.
    redis.call('DEL', open_key)
    redis.call('SET', state_key, table.concat(words, ' '))
  else
    -- If the memory is full, the script that follows must still see that.
    redis.pcall('SET', state_key, table.concat(words, ' '))
  end
  if term_left > 0 and policy == 'noeviction' then
    local lifetime = math.min(term_left, in_cluster and 1000 or 250, pause_left > 0 and pause_left or math.huge)
    -- The result only applies to this server. A cluster has an open key for each bucket, so it checks less often.
    pcall(redis.set_repl, redis.REPL_NONE)
    redis.pcall('SET', open_key, pause_left > 0 and pause(pause_left) or 1, 'PX', lifetime)
    pcall(redis.set_repl, redis.REPL_ALL)
  end
  return refusal and redis.error_reply(refusal), run .. line, is_proven, replicas > 0
end
