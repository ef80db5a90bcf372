-- Waits until the shares that `lock_acquire_shared` granted are on the disk, by writing their rows again. This doesn't
-- lock the row of the key, so the readers of a key can wait together. A share that a crash or an eviction has removed
-- since returns no row. Parameters: the names, the owner ids.
UPDATE @schema.lock_lease AS share SET until = share.until
FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS claim (name, owner, number), LATERAL (
  SELECT owner AS holder, token FROM @schema.lock_lease WHERE name = claim.name LIMIT 1
) AS lease
WHERE @is_reader_group(holder) AND share.name = @shares_of(holder) || ':' || claim.owner
RETURNING claim.number::integer, lease.token, @durably
