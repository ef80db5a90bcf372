-- script: lock-redis-common/inspect
-- Returns the holder of a key.
--
-- KEYS[1] the lock
--
-- Returns {owner ID, token, TTL in ms}, or {} if the key is free or reserved for a waiter, or {"", 0, 0} if another
-- application stores its data there.
local lock = KEYS[1]
local held = redis.call('GET', lock)
if held then
  -- Changes nothing, but fails on a replica, whose primary may have granted the key to another claim long ago.
  local written = redis.pcall('SET', lock, '', 'NX')
  if type(written) == 'table' and string.find(written.err or '', 'READONLY', 1, true) then
    return written
  end
  local owner, token = string.match(held, '^(%x+):(%d+)')
  if not owner and not string.find(held, '^%x+~$') then
    return {'', 0, 0}
  end
  return {owner, token, redis.call('PTTL', lock)}
end
return {}
