-- Looks for statements that are stuck on the lock table in the schema $1. Always returns one row, with the age in ms of
-- the oldest statement, and of the oldest that is waiting for a synchronous standby.
--
-- The activity of other roles is hidden, which can include this client's own processes ($2) after a rotation. The last
-- column shows whether one of those is using the table.
SELECT coalesce(max(age), 0), coalesce(max(age) FILTER (WHERE wait_event = 'SyncRep'), 0),
  coalesce(bool_or(age IS NULL AND pid::text = ANY ($2)), false)
FROM pg_locks
JOIN pg_stat_activity USING (pid)
JOIN pg_class AS lease ON lease.oid = relation AND lease.relname = 'lock_lease'
JOIN pg_namespace AS schema ON schema.oid = lease.relnamespace AND schema.nspname = $1::name,
LATERAL (SELECT (extract(epoch FROM clock_timestamp() - query_start) * 1000)::bigint AS age) AS statement
WHERE datname = current_database() AND (mode = 'RowExclusiveLock' OR NOT granted)
  AND coalesce(state, '') NOT LIKE 'idle%'
