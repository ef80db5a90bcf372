-- script: lock-redis-common/put_info
-- Stores information for operators, such as client info or the record of an eviction.
--
-- KEYS[1] the key   ARGV[1] the text   ARGV[2] TTL in ms
-- ARGV[3] optional: any value, to store the text even if the memory is full
if ARGV[3] then
  -- This write needs no memory, and after it Redis does not reject the next one.
  redis.call('DEL', KEYS[1])
end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return 1
