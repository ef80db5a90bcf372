-- script: lock-setnx/release_or_undo
-- Runs release.lua, or undo.lua if delayed requests of the claim must be rejected, and returns its result.
--
-- KEYS[1] the lock   KEYS[2] the queue   KEYS[3] the fence counter
-- ARGV[1] owner ID   ARGV[2] the claim's queue suffix, or "" if it is not queued; see queue.lua
-- ARGV[3] for how many ms delayed requests are rejected, or ""
local function release_or_undo()
  local function release(KEYS, ARGV)
    -- include release.lua
  end
  local function undo(KEYS, ARGV)
    -- include undo.lua
  end
  if ARGV[3] ~= '' then
    return undo(KEYS, {ARGV[1], ARGV[3], ARGV[2]})
  end
  return release(KEYS, {ARGV[1], ARGV[2] ~= '' and ARGV[2] or nil})
end
