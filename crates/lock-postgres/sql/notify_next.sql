-- Notifies the next waiter for a key that is free, if it was added by `wait.sql`. Parameter: the name.
UPDATE @schema.lock_lease SET told = waiters[1], waiters = waiters[2:]
WHERE name = $1 AND owner IS NULL AND @is_channel(waiters[1])
RETURNING @lazily, pg_notify(told, name)
