-- script: lock-redis-common/catch_errors
-- Wraps a script so that it returns its errors instead of raising them. An error then fails only one call of a batch.
local function catch_errors(script)
  return function(keys, arguments)
    local ok, result = pcall(script, keys, arguments)
    if not ok and type(result) ~= 'table' then
      result = {err = result}
    end
    return result or false
  end
end
