-- script: lock-redlock/check_metadata
-- Tells what this server remembers, and makes the server remember the longest TTL that any client asks for.
--
-- Over a new connection, the survey also decides whether the server keeps its vote. In two cases the data may be older
-- than the last votes:
--
-- - The server was restarted, as a new run id shows. All votes are there only if the server had its vote, logged every
--   write in the earlier run, and logs every write now.
-- - The server replicated another server meanwhile, as a new line shows. The other server may have sent less than
--   either of them voted for.
--
-- The server then has no vote until restore_vote.lua gives the vote back, and neither has a server that is new. Each
-- loss gets a mark of its own, so that clients wait anew until the leases of the time before have ended.
--
-- KEYS[1] what this server remembers: a hash of fence counters, of registers (whose names have a space; see
--         prepare.lua), and of
--           floor   the newest token known when the server got its vote; missing if the server never had a vote
--           ttl     the longest TTL in ms
--           run     the run id for which all this is true   log   "1" if each write was logged in that run
--           line    a number that changes when the server replicates another; 0 if that never happened
--           forgot  the mark of a loss: while the mark is there, the server has no vote to give
--           loss-seen <mark>   this server's time in ms when it learned of another server's loss; see loss_timers.rs
-- ARGV[1] TTL in ms that the client asks for   ARGV[2] the server's run id   ARGV[3] "1" if the server logs each write
-- ARGV[4] a random mark   ARGV[5] "1" over a new connection, when run id, log and line are certain   ARGV[6] the line
-- ARGV[7] if present, nothing is written
--
-- Returns {"votes", the newest token, the longest TTL in ms, "", timers}, or {"forgot", ...the same..., mark, timers};
-- "new" in place of "forgot" if the server never had a vote. The timers are {mark, age in ms, ...}.
local memory = KEYS[1]
local asked, present, logs, mark, is_new, present_line = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local floor, ttl, run, log, line, forgot =
  unpack(redis.call('HMGET', memory, 'floor', 'ttl', 'run', 'log', 'line', 'forgot'))
local is_read_only = ARGV[7]
local function store(...)
  if not is_read_only then
    redis.call('HSET', memory, ...)
  end
end
-- Returns the time in microseconds, or 0 if the user isn't allowed to run TIME. The timers then never advance.
local function clock()
  local time = redis.pcall('TIME')
  return time[1] and tonumber(time[1]) * 1000000 + tonumber(time[2]) or 0
end
local certain = is_new == '1'
local restarted = certain and run ~= present
-- The loaded data may be older than the last votes. A loaded mark may be old too: the server may have had its vote back
-- since then, and voted.
local stale = restarted and (forgot or log ~= '1' or logs ~= '1')
local moved = certain and line ~= present_line
-- Earlier versions wrote down no line. In that case only a restart tells that the data may be different.
stale = stale or moved and present_line ~= '0' and (line or restarted)
if stale or not floor and not forgot then
  -- The time keeps a delayed duplicate of this request from giving the same mark to a later loss.
  forgot = string.format('%s%.0f', mark, clock())
  store('forgot', forgot)
end
if not run or certain and (restarted or log ~= logs) then
  store('run', present, 'log', logs)
end
-- New metadata needs a line even without a handshake, or a rollback to it would look like data of an earlier version.
-- That line is 0. If it is wrong, require_handshake.lua forces a handshake, which restarts the wait.
if moved or not run then
  store('line', present_line)
end
local longest = math.max(tonumber(ttl or 0), tonumber(asked))
if longest > tonumber(ttl or 0) then
  store('ttl', longest)
end
-- Redis reads a small hash from its beginning for each field. A field as long as this one makes Redis keep the hash as
-- a table. The field says nothing, like a counter that never rose. If the memory is full, all goes on as it was.
if not is_read_only then
  redis.pcall('HSET', memory, string.rep('-', 65), 0)
end
local timers = {}
local newest, others = 0, {ttl = true, run = true, log = true, line = true, forgot = true}
local fields = redis.call('HGETALL', memory)
for i = 1, #fields, 2 do
  local loss = string.match(fields[i], '^loss%-seen (.*)')
  if loss then
    timers[#timers + 1] = loss
    timers[#timers + 1] = math.max(0, math.floor(clock() / 1000) - tonumber(fields[i + 1]))
  elseif not others[fields[i]] and not string.find(fields[i], ' ', 1, true) then
    newest = math.max(newest, tonumber(fields[i + 1]))
  end
end
local state = not forgot and 'votes' or floor and 'forgot' or 'new'
return {state, string.format('%.0f', newest), longest, forgot or '', timers}
