-- Replaces the owner of a held lock, without freeing it or changing its queue. A repeated request succeeds again.
-- Parameters: the name, the expected owner id, the expected token, the new owner id, its TTL in ms.
--
-- With a new token, this is a grant, and follows the rules of `lock_acquire`: the advisory lock, then FOR UPDATE, and
-- neither for a cancelled claim nor during a pause. `ttl` must be set too, or step 9 there would shorten the lease.
WITH held AS MATERIALIZED (
  SELECT lease.name, state.token + @table_oid AS table_id
  FROM @schema.lock_lease AS lease, @schema.lock_lease AS state
  WHERE lease.name = $1 AND state.name = '%table' AND CASE
    WHEN lease.until < clock_timestamp() OR lease.undone ? $4 OR (state.ttl > 0 AND state.until > clock_timestamp())
      THEN false
    WHEN NOT @is_grant THEN lease.owner IN ($2, $4) AND lease.token = $3::bigint
    WHEN lease.owner = $4 OR (lease.owner = $2 AND lease.token = $3::bigint)
      THEN pg_try_advisory_xact_lock(hashtextextended(lease.name, @seed))
  END
  @row_lock OF lease
)
UPDATE @schema.lock_lease AS lease SET owner = $4, ttl = $5, until = clock_timestamp() + $5 * interval '1 ms',
  token = CASE WHEN @is_grant AND lease.owner <> $4
    THEN greatest(lease.token + 1, (date_part('epoch', clock_timestamp()) * 1000000)::bigint) ELSE lease.token END
FROM held WHERE lease.name = held.name
RETURNING lease.token, held.table_id, @durably, @server_start
