-- script: lock-setnx/change_marker
-- Changes the marker of a slot, if the marker is the expected one.
--
-- KEYS[1] the marker   ARGV[1] the expected marker, or "" for none   ARGV[2] the new marker
--
-- Returns 1 if the marker was changed, 0 if another was found.
local marker, expected, new = KEYS[1], ARGV[1], ARGV[2]
if (redis.call('GET', marker) or '') ~= expected then
  return 0
end
redis.call('SET', marker, new)
return 1
