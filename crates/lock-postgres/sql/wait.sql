-- For a client that can't call `lock_wait`: adds its channel to the waiters of a held key, and removes the waiters that
-- are gone. Returns no row if the key is free. Parameters: the name, the channel.
UPDATE @schema.lock_lease SET waiters = ARRAY (
  SELECT waiter
  FROM unnest(CASE WHEN $2 = ANY (waiters) THEN waiters ELSE waiters || $2 END)
    WITH ORDINALITY AS queue (waiter, ordinal)
  WHERE @is_alive(waiter) ORDER BY ordinal
)
WHERE name = $1 AND owner IS NOT NULL AND until > clock_timestamp()
RETURNING @lazily
