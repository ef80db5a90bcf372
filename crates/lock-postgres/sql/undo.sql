-- Frees the key if the claim holds it or was evicted from it. Stores the owner id in the row, so that delayed copies of
-- the acquire are rejected for ten minutes. The row stays for as long. Tokens continue from the largest that was
-- deleted. Parameters: the name, the owner id.
--
-- A key that has waiters is left to `lock_release`. That turns `synchronous_commit` off, so the last step restores it.
WITH marked AS (
  INSERT INTO @schema.lock_lease AS lease (name, token, until, undone)
  VALUES ($1, greatest(0, (SELECT deleted.token FROM @schema.lock_lease AS deleted WHERE deleted.name = '')),
    clock_timestamp(), jsonb_build_object($2::text, extract(epoch FROM clock_timestamp())::bigint))
  ON CONFLICT (name) DO UPDATE SET
    (owner, until, told) = (
      SELECT CASE WHEN NOT is_freed THEN lease.owner END,
        -- A reservation must not start again, or an unresponsive waiter could keep it forever.
        CASE WHEN lease.owner IS NULL AND lease.waiters <> '{}' AND @ms_since(lease.until) BETWEEN 0 AND 5000
          THEN lease.until ELSE greatest(CASE WHEN NOT is_freed THEN lease.until END, clock_timestamp()) END,
        CASE WHEN is_freed IS NOT true THEN lease.told END
      FROM (
        SELECT lease.owner IN ($2, overlay($2 PLACING '000000000000' FROM 1)) AND lease.waiters = '{}' AS is_freed
      ) AS claim),
    undone = excluded.undone || coalesce((
      SELECT jsonb_object_agg(cancelled.key, cancelled.value) FROM jsonb_each(lease.undone) AS cancelled
      WHERE cancelled.value::bigint > extract(epoch FROM clock_timestamp()) - 600), '{}')
  RETURNING lease.waiters <> '{}' AS has_waiters, @durably, current_setting('synchronous_commit') AS setting
)
SELECT set_config('synchronous_commit', replace(setting, 'off', 'on'), true) FROM marked
WHERE CASE WHEN has_waiters THEN (SELECT count(*) FROM @schema.lock_release(ARRAY[$1], ARRAY[$2])) >= 0 END
