-- script: lock-setnx/readers
-- Together, the readers of a key hold one ordinary lock, the group, which excludes writers. The group's owner ID
-- starts with `GROUP`. Real owner IDs are in lower case, and an eviction overwrites exactly these 12 digits,
-- so no reader can join or renew an evicted group.
--
-- The readers are a sorted set. A member is "<owner ID>:<the group's token>", and its score is the time in ms at which
-- its lease expires. The token keeps the members of an earlier group from being mistaken for current readers.
-- Evicting a single reader overwrites the first 12 digits of its member, so that it can't renew that lease.
local GROUP, EVICTED = 'FFFFFFFFFFFF', '000000000000'
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- Returns the first 12 digits of a lock's owner ID and its token, or nothing if `held` is not a held lock.
local function parse(held)
  return string.match(held or '', '^(' .. string.rep('%x', 12) .. ')%x+:(%d+)')
end

-- Returns the digits of a member or an owner ID that an eviction doesn't change.
local function reader_id(member)
  return string.sub(member, 13, 32)
end

-- Runs a command on the sorted set of reader IDs, whose scores are the times in microseconds at which they joined. The
-- first reader isn't in it, because the token is its time. Only listings use the set, so errors are ignored.
local function update_joined(command, lock, ...)
  redis.pcall(command, (string.gsub(lock, '}:', '}#joined:', 1)), ...)
end

-- Returns when the lease of a member expires, or 0 if there is no such member.
local function expiry(readers, member)
  return tonumber(redis.call('ZSCORE', readers, member) or 0)
end

-- Makes the lock expire together with the last lease, and returns that time. Returns nothing if no reader is left.
local function follow_last_lease(lock, readers)
  local last = tonumber(redis.call('ZREVRANGE', readers, 0, 0, 'WITHSCORES')[2] or 0)
  if last > now then
    redis.call('PEXPIRE', lock, last - now)
    redis.call('PEXPIRE', readers, last - now)
    update_joined('PEXPIRE', lock, last - now)
    return last
  end
end

-- Starts or renews the lease of a member. Also removes up to two expired members, so that they cannot pile up.
local function extend(lock, readers, member, ttl)
  redis.call('ZADD', readers, now + ttl, member)
  local oldest = redis.call('ZRANGE', readers, 0, 1, 'WITHSCORES')
  for i = 1, #oldest, 2 do
    if tonumber(oldest[i + 1]) <= now then
      redis.call('ZREM', readers, oldest[i])
      update_joined('ZREM', lock, reader_id(oldest[i]))
    end
  end
  follow_last_lease(lock, readers)
end

-- Notifies a member of the queue, so that it checks the lock. Returns the number of subscribers, or nothing if this
-- user isn't allowed to publish. A waiter without a channel polls, so it counts as a subscriber.
local function notify(lock, waiter)
  return #waiter == 33 and 1 or tonumber(redis.pcall('PUBLISH', string.sub(waiter, 34), lock))
end
