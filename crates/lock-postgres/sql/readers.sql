-- For each group in $1, returns its first $2 readers. Those that hold the lock come before those that were evicted, and
-- then the oldest is first. `readers` counts the readers that have the same `is_evicted`.
SELECT holder, reader.*,
  (SELECT info.told FROM @schema.lock_lease AS info WHERE info.name = '%card:' || left(reader.owner, 12)) AS client_info
FROM unnest($1) AS holder, LATERAL (
  SELECT *, count(*) OVER (PARTITION BY is_evicted) AS readers FROM (
    SELECT right(name, 32) AS owner, right(name, 20) AS id, token AS since,
      starts_with(holder, '000000000000') OR starts_with(right(name, 32), '000000000000') AS is_evicted,
      (extract(epoch FROM until - clock_timestamp()) * 1000)::bigint AS free_in
    FROM @schema.lock_lease AS share WHERE @is_share_of(share, holder) AND until > clock_timestamp()
  ) AS shares
  ORDER BY is_evicted, since, id LIMIT $2
) AS reader
