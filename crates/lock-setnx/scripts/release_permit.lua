-- script: lock-setnx/release_permit
-- Releases or cleans up a claim on a permit, and offers the permit to the first ticket. See permits.lua.
--
-- KEYS and ARGV[1...3] are those of release_or_undo.lua   ARGV[4] the permit's index   ARGV[5...7] those of permits.lua
--
-- Returns what release.lua returns. Works even if the memory is full.
-- include release_or_undo.lua
-- include permits.lua
local result = release_or_undo()
-- The release must succeed even if the server doesn't allow the queue to be used.
pcall(function()
  if redis.call('EXISTS', KEYS[1]) == 0 then
    mark_free(ARGV[4])
    make_offers({})
  end
end)
return result
