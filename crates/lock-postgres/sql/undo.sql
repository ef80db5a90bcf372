-- Frees each key that its claim holds or was evicted from. Stores the owner ids in the rows, so that delayed copies of
-- the acquires are rejected for ten minutes. The rows stay for as long. Tokens continue from the largest that was
-- deleted. Several claims can have the same key. Parameters: the names, the owner ids.
--
-- A key that has waiters is left to `lock_release`. That turns `synchronous_commit` off, so the last step restores it.
-- The lock timeout frees the rows of the other claims if one is blocked, or if `lock_acquire` is inserting one of them.
WITH marked AS (
  INSERT INTO @schema.lock_lease AS lease (name, token, until, undone)
  SELECT claim.name, greatest(0, (SELECT deleted.token FROM @schema.lock_lease AS deleted WHERE deleted.name = '')),
    clock_timestamp(), jsonb_object_agg(claim.owner, extract(epoch FROM clock_timestamp())::bigint)
  FROM unnest($1::text[], $2::text[]) AS claim (name, owner)
  WHERE @with_lock_timeout
  GROUP BY claim.name ORDER BY claim.name COLLATE "C"
  ON CONFLICT (name) DO UPDATE SET
    (owner, until, told) = (
      SELECT CASE WHEN NOT is_freed THEN lease.owner END,
        -- A reservation must not start again, or an unresponsive waiter could keep it forever.
        CASE WHEN lease.owner IS NULL AND lease.waiters <> '{}' AND @ms_since(lease.until) BETWEEN 0 AND 5000
          THEN lease.until ELSE greatest(CASE WHEN NOT is_freed THEN lease.until END, clock_timestamp()) END,
        CASE WHEN is_freed IS NOT true THEN lease.told END
      FROM (
        SELECT bool_or(lease.owner IN (id, overlay(id PLACING '000000000000' FROM 1))) AND lease.waiters = '{}'
          AS is_freed
        FROM jsonb_object_keys(excluded.undone) AS id
      ) AS claim),
    undone = excluded.undone || coalesce((
      SELECT jsonb_object_agg(cancelled.key, cancelled.value) FROM jsonb_each(lease.undone) AS cancelled
      WHERE cancelled.value::bigint > extract(epoch FROM clock_timestamp()) - 600), '{}')
  RETURNING lease.name, lease.waiters <> '{}' AS has_waiters, @durably,
    current_setting('synchronous_commit') AS setting
), queued AS (
  SELECT array_agg(name) FILTER (WHERE has_waiters) AS names, min(setting) AS setting FROM marked
)
SELECT claim.number::integer, set_config('synchronous_commit', replace(queued.setting, 'off', 'on'), true)
FROM queued, unnest($1::text[], $2::text[]) WITH ORDINALITY AS claim (name, owner, number)
WHERE CASE WHEN claim.name = ANY (queued.names)
  THEN (SELECT count(*) FROM @schema.lock_release(ARRAY[claim.name], ARRAY[claim.owner])) >= 0 END
