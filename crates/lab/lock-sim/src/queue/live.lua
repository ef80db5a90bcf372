-- script: lock-sim/live
-- Returns the entries of a queue in order, and removes those whose session has expired.
local function live(queue)
  local entries = {}
  for _, entry in ipairs(redis.call('ZRANGE', queue, 0, -1)) do
    if redis.call('EXISTS', 'session:' .. string.sub(entry, 34)) == 1 then
      entries[#entries + 1] = entry
    else
      redis.call('ZREM', queue, entry)
    end
  end
  return entries
end

-- Returns the entry before `own`, and whether that is the first; "" if `own` is the first itself, "gone" if it is gone.
-- A reader ignores other readers, which have "~" after the owner id.
local function position(queue, own)
  local predecessor, is_first = '', 0
  for index, entry in ipairs(live(queue)) do
    if entry == own then
      return predecessor, is_first
    end
    if string.sub(own, 33, 33) ~= '~' or string.sub(entry, 33, 33) ~= '~' then
      predecessor, is_first = entry, index == 1 and 1 or 0
    end
  end
  return 'gone', 0
end
