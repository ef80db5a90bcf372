-- script: lock-redis-common/is_denied
-- Returns whether `err` means that the user isn't allowed to run a command. The text depends on the Redis version.
local function is_denied(err)
  err = tostring(type(err) == 'table' and err.err or err)
  return string.find(err, 'no permissions', 1, true) or string.find(err, 'user executing the script', 1, true)
end
