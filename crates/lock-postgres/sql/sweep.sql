-- One step of the sweep: examines the next 2,000 rows, and deletes those that have not been used for ten minutes. Any
-- delayed request of a cancelled acquire would have arrived by then. Rows that a transaction has locked, such as fenced
-- rows, are skipped.
--
-- All clients share one pass over the table through the row with the empty name. Its `told` is the last name that was
-- examined, and its `until` delays the next pass over a large table. Its `token` is the largest deleted token, so that
-- tokens keep increasing. Returns whether the pass has more steps, or no row if it is not this client's turn.
WITH turn AS (
  SELECT coalesce(told, '') AS first FROM @schema.lock_lease
  WHERE name = '' AND until < clock_timestamp() FOR UPDATE SKIP LOCKED
), page AS (
  SELECT max(name) AS last, count(*) = 2000 AS is_full FROM (
    SELECT name FROM @schema.lock_lease WHERE name > (SELECT first FROM turn) ORDER BY name LIMIT 2000
  ) AS examined
), deleted AS (
  DELETE FROM @schema.lock_lease WHERE ctid = ANY (ARRAY (
    SELECT ctid FROM @schema.lock_lease
    WHERE name > (SELECT first FROM turn) AND name <= (SELECT last FROM page)
      AND until < clock_timestamp() - interval '10 minutes' AND record IS NULL
    FOR UPDATE SKIP LOCKED
  )) RETURNING token
)
UPDATE @schema.lock_lease SET
  told = CASE WHEN page.is_full THEN page.last END,
  until = CASE WHEN page.is_full OR turn.first = '' THEN until ELSE clock_timestamp() + interval '50 seconds' END,
  token = greatest(token, (SELECT max(deleted.token) FROM deleted))
FROM turn, page WHERE name = ''
RETURNING page.is_full, @lazily
