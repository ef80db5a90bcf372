-- script: lock-redlock/pause_left
-- Reads how long this server's recovery pause lasts for the longest TTL in use, without starting the pause.
--
-- KEYS[1] the state of the gate; see check_server.lua in lock-redis-common   ARGV[1] the server's run ID
--
-- Returns the time in ms, or nil if the server has restarted and the next client will start the pause.
local state = redis.call('GET', KEYS[1])
if not state then
  return 0
end
local function field(name)
  return string.match(' ' .. state, ' ' .. name .. '=(%S+)')
end
if field('run') ~= '@' .. ARGV[1] or not field('since') then
  return nil
end
local time = redis.call('TIME')
local ends = field('since') + field('margin') + math.max(tonumber(field('ttl')), tonumber(field('earlier_ttl')))
return math.max(0, ends - time[1] * 1000 - math.floor(time[2] / 1000))
