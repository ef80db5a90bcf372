-- script: lock-setnx/undo
-- Does what release.lua does, and has acquire.lua refuse every late copy of the claim. Needed only if a late copy may
-- come over another connection than this script.
--
-- KEYS[1] the lock   KEYS[2] the queue   KEYS[3] the fence counter; see acquire.lua
-- ARGV[1] owner id   ARGV[2] for how many ms late copies are refused
-- ARGV[3] what follows the owner id in the queue
--
-- Returns what release.lua returns.
local lock, queue, counter, claim, keep, place = KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2], ARGV[3]
-- include queue.lua

-- How many undone claims are remembered for each fence counter: the last ones.
local MOST = 10000

local held, freed = redis.call('GET', lock) or '', 0
local evicted = string.sub(held, 1, 33) == '000000000000' .. string.sub(claim, 13) .. ':' and 8 or 0
redis.pcall('ZREM', queue, claim .. place, claim .. '?')
if string.sub(held, 1, 32) == claim or evicted > 0 then
  freed = evicted + (string.find(held, '[+~]', -1) and hand_on(lock, queue) and 2 or redis.call('DEL', lock))
end

-- Adds the claim to a sorted set, whose scores say until when late copies are refused. An acquire looks there only
-- while the mark "u" follows the fence counter, and only for its own owner id.
local function note()
  local time, claims, fence = redis.call('TIME'), undone(counter), redis.call('GET', counter) or '0'
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  redis.call('ZADD', claims, now + keep, claim)
  if redis.call('PTTL', claims) < tonumber(keep) then
    redis.call('PEXPIRE', claims, keep)
  end
  -- Each undo adds a claim and removes up to two old claims, so the set does not fill up with them.
  for _ = 1, 2 do
    local first = redis.call('ZRANGE', claims, 0, 0, 'WITHSCORES')
    if tonumber(first[2]) <= now or redis.call('ZRANGE', claims, MOST, MOST)[1] then
      redis.call('ZREM', claims, first[1])
    end
  end
  local rest = entries(fence, now * 1000)
  if till(rest, 'u') < now + keep then
    redis.call('SET', counter, string.match(fence, '^%d+') .. mark(rest, 'u', now + keep))
  end
end

-- After the write above, Redis does not refuse `note` for lack of memory. It may for lack of rights.
pcall(note)
return freed
