-- Returns the token and the table's id for each claim that holds its key, as `lock_acquire` would, but writes nothing.
-- A grant only becomes visible once its commit is on the disk. Parameters: the names, the owner ids.
-- The subqueries hide the length of the arrays from the planner, which would otherwise plan every call again.
SELECT claim.number::integer, lease.token, state.token + @table_oid, @server_start
FROM unnest((SELECT $1::text[]), (SELECT $2::text[])) WITH ORDINALITY AS claim (name, owner, number), LATERAL (
  SELECT owner, token FROM @schema.lock_lease WHERE name = claim.name LIMIT 1
) AS lease, @schema.lock_lease AS state
WHERE lease.owner = claim.owner AND state.name = '%table' AND NOT (state.ttl > 0 AND state.until > clock_timestamp())
