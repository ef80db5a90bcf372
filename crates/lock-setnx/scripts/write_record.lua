-- script: lock-setnx/write_record
-- Stores the record of the last run next to a lock, if the claim holds the key.
--
-- KEYS[1] the lock   KEYS[2] the record   KEYS[3] the queue
-- ARGV[1] "<owner ID>:<token>"   ARGV[2] the text of the record, or "" for none
--
-- Returns 1 if the claim holds the key, else 0. Works even if the memory is full.
local lock, record, queue, claim, text = KEYS[1], KEYS[2], KEYS[3], ARGV[1], ARGV[2]
-- Removes nothing, but fails on a replica, whose lock may be out of date. After this first write, which needs no
-- memory, Redis does not reject the others if its memory is full.
redis.call('ZREM', queue, '')
local held = redis.call('GET', lock)
if not held or string.sub(held, 1, #claim) ~= claim then
  return 0
elseif text == '' then
  redis.call('DEL', record)
else
  -- The record expires after 400 days, so that unused keys don't fill the memory.
  redis.call('SET', record, text, 'EX', 400 * 24 * 60 * 60)
end
return 1
