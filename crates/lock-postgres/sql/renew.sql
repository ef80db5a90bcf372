-- Renews exclusive locks. It locks their rows in the order of their names, as a release does, to avoid deadlocks.
-- Parameters: the names, the owner ids, the TTL in ms.
WITH held AS MATERIALIZED (
  SELECT lease.name, claim.number FROM @schema.lock_lease AS lease
  JOIN unnest($1::text[], $2::text[]) WITH ORDINALITY AS claim (name, owner, number)
    ON lease.name = claim.name AND lease.owner = claim.owner
  WHERE @with_lock_timeout
  ORDER BY lease.name FOR NO KEY UPDATE OF lease
)
UPDATE @schema.lock_lease AS lease SET until = clock_timestamp() + $3 * interval '1 ms'
FROM held WHERE lease.name = held.name
RETURNING held.number::integer, lease.token, @durably
