-- script: lock-redis/inspect
-- Looks up the holder of a key.
--
-- KEYS[1] the lock
--
-- Returns {owner id, token, ms until the lease ends}; {} if the key is free, or reserved for a waiter; {"", 0, 0} if
-- another program keeps something there.
local lock = KEYS[1]
local held = redis.call('GET', lock)
if held then
  -- This changes nothing, but a replica refuses. The primary may have given the key to another claim long ago.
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
