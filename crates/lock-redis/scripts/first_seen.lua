-- script: lock-redis/first_seen
-- Records when a client first saw each replica connection, and forgets the connections that are gone.
--
-- KEYS[1]  the record: "<settings> <connection>=<time in microseconds>,<replication offset> ..."
-- ARGV[1]  the caller's settings
-- ARGV[2]  the primary's replication offset
-- ARGV[3...]  the connections in a list that the caller has already received
--
-- Returns the previous caller's settings, and for each connection its age in microseconds and the offset from then.
local time, stored = redis.call('TIME'), redis.call('GET', KEYS[1]) or ''
local now, known = time[1] * 1000000 + time[2], {}
for connection, at, offset in string.gmatch(stored, ' (%S+)=(%d+),(%d+)') do
  known[connection] = {tonumber(at), offset}
end
local words, sightings = {ARGV[1]}, {}
for index = 3, #ARGV do
  local at, offset = unpack(known[ARGV[index]] or {now, ARGV[2]})
  at = math.min(at, now)
  words[#words + 1] = string.format('%s=%.0f,%s', ARGV[index], at, offset)
  sightings[#sightings + 1] = {now - at, offset}
end
local record = table.concat(words, ' ')
if record ~= stored then
  -- The ages are valid even if the server is out of memory.
  redis.pcall('SET', KEYS[1], record)
end
return {string.match(stored, '^%S*'), sightings}
