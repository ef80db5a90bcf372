-- For a client that can't call `lock_wait`: adds its channel to the waiters of a held key, and removes the waiters that
-- are gone. Returns no row if the key is free. Parameters: the name, the channel.
UPDATE @schema.lock_lease SET waiters = (
  SELECT ARRAY (SELECT entry @from_live_waiters(joined) ORDER BY ordinal)
  FROM (SELECT CASE WHEN $2 = ANY (waiters) THEN waiters ELSE waiters || $2 END AS joined) AS queue
)
WHERE name = $1 AND owner IS NOT NULL AND until > clock_timestamp()
RETURNING @lazily
