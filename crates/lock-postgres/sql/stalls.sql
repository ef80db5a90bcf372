-- Looks for statements that are stuck on the lock table in the schema $1. Always returns one row, with the age in ms of
-- the oldest statement, and of the oldest that is waiting for a synchronous standby.
--
-- The activity of other roles is hidden. After `SET ROLE` or a rotation, that includes this client's own processes
-- ($2), and the third column shows whether one of those is using the table. Locks and transaction ids are never hidden.
-- The last column has the hidden transactions that could be committing: they have written, and wait for no lock.
SELECT coalesce(max(age), 0), coalesce(max(age) FILTER (WHERE wait_event = 'SyncRep'), 0),
  coalesce(bool_or(age IS NULL AND pid::text = ANY ($2)), false),
  coalesce(array_agg(DISTINCT backend_xid::text) FILTER (
    WHERE age IS NULL AND backend_xid IS NOT NULL AND pid NOT IN (SELECT pid FROM pg_locks WHERE NOT granted)), '{}')
FROM pg_locks
JOIN pg_stat_activity USING (pid)
JOIN pg_class AS lease ON lease.oid = relation AND lease.relname = 'lock_lease'
JOIN pg_namespace AS schema ON schema.oid = lease.relnamespace AND schema.nspname = $1::name,
LATERAL (SELECT (extract(epoch FROM clock_timestamp() - query_start) * 1000)::bigint AS age) AS statement
WHERE datname = current_database() AND (mode = 'RowExclusiveLock' OR NOT granted)
  AND coalesce(state, '') NOT LIKE 'idle%'
