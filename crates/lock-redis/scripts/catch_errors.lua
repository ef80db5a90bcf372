-- script: lock-redis/catch_errors
-- Makes a function of a script, which runs the script as if it had come alone: an error is the answer to one call.
local function alone(script)
  return function(keys, arguments)
    local done, answer = pcall(script, keys, arguments)
    if not done and type(answer) ~= 'table' then
      answer = {err = answer}
    end
    return answer or false
  end
end
