-- Examines $3 rows from the name $1 on, and returns the held or fenced keys whose names start with $2, each with its
-- holder's identity. The limit keeps the statement short however many free keys the table has. If there may be more
-- rows, the last one that was examined is returned even if its key is free, and `is_last` marks it.
--
-- The scan has an opaque lower bound and no upper bound, so that the planner uses the index even without statistics.
SELECT lease.name, lease.owner, lease.token, lease.is_held, lease.is_fenced, lease.is_last,
  (extract(epoch FROM lease.until - clock_timestamp()) * 1000)::bigint AS free_in,
  (SELECT count(*) @from_live_waiters(lease.waiters)) AS waiting,
  (SELECT info.told FROM @schema.lock_lease AS info WHERE info.name = '%card:' || left(lease.owner, 12)) AS client_info,
  -- An eviction adds one to the token, and no grant ever has that value.
  coalesce(starts_with(lease.owner, '000000000000'), (
    SELECT starts_with(eviction.told, 'evicted ' || lease.token - 1 || chr(10)) FROM @schema.lock_lease AS eviction
    WHERE eviction.name = '%evicted:' || lease.name), false) AS is_evicted
FROM (
  SELECT *, NOT is_held AND hashtextextended(name, @seed) IN (@fenced_keys) AS is_fenced FROM (
    SELECT *, owner IS NOT NULL AND until > clock_timestamp() AS is_held,
      row_number() OVER (ORDER BY name) = $3 AS is_last
    FROM (SELECT * FROM @schema.lock_lease WHERE name >= (SELECT $1) ORDER BY name LIMIT $3) AS page
  ) AS examined
  WHERE starts_with(name, $2)
) AS lease
WHERE lease.is_held OR lease.is_fenced OR lease.is_last
