-- script: lock-redis-common/gate
-- Is prepended to the scripts that grant, renew or confirm a lock. Their last key is the *open key*, which caches the
-- result of check_server.lua for a moment: "1", or the error for a grant during a pause. `Script::behind_gate` replaces
-- the placeholder.
do
  local open_key, purpose = table.remove(KEYS), 'PURPOSE'
  local cached = redis.call('GET', open_key)
  if cached ~= '1' then
    if cached and purpose == 'grant' then
      return redis.error_reply(cached)
    elseif not cached or purpose == 'renew' and string.find(cached, ' margin$') then
      -- include check_server.lua
      local refusal = check_server(open_key, purpose)
      if refusal then
        return refusal
      end
    end
  end
end
