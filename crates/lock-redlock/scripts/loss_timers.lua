-- script: lock-redlock/loss_timers
-- Starts and deletes this server's timers for the data losses of other servers; see loss_timers.rs.
--
-- KEYS[1] this server's metadata; see check_metadata.lua
-- ARGV    pairs of "start" or "delete", and a loss ID
--
-- Returns 1. Starting a timer that is already running has no effect.
local metadata, time = KEYS[1], redis.call('TIME')
local now = string.format('%.0f', tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000))
for i = 1, #ARGV, 2 do
  local field = 'loss-seen ' .. ARGV[i + 1]
  if ARGV[i] == 'delete' then
    redis.call('HDEL', metadata, field)
  elseif not redis.call('HMGET', metadata, field)[1] then
    redis.call('HSET', metadata, field, now)
  end
end
return 1
