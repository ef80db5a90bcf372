-- Stores the row `%server`, unless another client has changed its id. Parameters: the expected id, the new id, the
-- text, the length of a pause in ms, the end of the pause. Times are microseconds since 1970.
--
-- A new pause also changes the id of the table. Every grant returns that, so all other clients notice the pause.
WITH stored AS (
  INSERT INTO @schema.lock_lease AS server (name, token, told, ttl, until, record)
  VALUES ('%server', $2::bigint, $3, $4, timestamptz 'epoch' + $5::bigint * interval '1 microsecond', '')
  ON CONFLICT (name) DO UPDATE
  SET token = excluded.token, told = excluded.told, ttl = greatest(server.ttl, excluded.ttl), until = excluded.until
  WHERE server.token = $1::bigint
  RETURNING server.token, @durably
)
INSERT INTO @schema.lock_lease AS state (name, token, until, told, record)
SELECT '%table', token, clock_timestamp(), @table_oid, '' FROM stored WHERE token <> $1::bigint AND $5::bigint > 0
ON CONFLICT (name) DO UPDATE
SET token = excluded.token, until = greatest(state.until, excluded.until), told = excluded.told
