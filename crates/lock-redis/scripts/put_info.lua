-- script: lock-redis/put_info
-- Keeps a text for people.
--
-- KEYS[1] the name   ARGV[1] the text   ARGV[2] for how many ms
-- ARGV[3] optional: any value, to store the text even if the memory is full
if ARGV[3] then
  -- This write needs no memory, and after it Redis does not reject the next one.
  redis.call('DEL', KEYS[1])
end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return 1
