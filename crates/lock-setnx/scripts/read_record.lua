-- script: lock-setnx/read_record
-- Reads the record of the last run.
--
-- KEYS[1] the record
-- ARGV[1] present if the caller only reports the record, and must not write
--
-- Returns the text of the record, or nil if there is none.
local record = KEYS[1]
-- A record that is in use stays for another 400 days. This write also fails on a replica, whose record may be out of
-- date.
if not ARGV[1] then
  redis.call('PEXPIRE', record, 400 * 24 * 60 * 60 * 1000)
end
return redis.call('GET', record)
