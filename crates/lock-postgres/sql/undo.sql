-- Frees each key that its claim holds or was evicted from. Stores the owner ids in the rows, so that delayed copies of
-- the acquires are rejected for ten minutes. The rows stay for as long. Tokens continue from the largest that was
-- deleted. Several claims can have the same key. Parameters: the names, the owner ids.
--
-- A key that has waiters is left to `lock_release`. That turns `synchronous_commit` off, so the last step restores it.
-- The lock timeout frees the rows of the other claims if one is blocked.
--
-- `lock_acquire` locks existing rows before it inserts any, so it would deadlock with this statement if it waited for a
-- row that is inserted here. The key's advisory lock makes it reject the claim instead.
WITH marked AS (
  INSERT INTO @schema.lock_lease AS lease (name, token, until, undone)
  SELECT claim.name, greatest(0, (SELECT deleted.token FROM @schema.lock_lease AS deleted WHERE deleted.name = '')),
    clock_timestamp(), claim.undone
  FROM (
    SELECT name, jsonb_object_agg(owner, extract(epoch FROM clock_timestamp())::bigint) AS undone
    FROM unnest($1::text[], $2::text[]) AS claim (name, owner)
    WHERE @with_lock_timeout
    -- The offset keeps the condition below from being evaluated before the sort.
    GROUP BY name ORDER BY name COLLATE "C" OFFSET 0
  ) AS claim
  WHERE coalesce((SELECT true FROM @schema.lock_lease AS existing WHERE existing.name = claim.name),
    pg_advisory_xact_lock(hashtextextended(claim.name, @seed)) IS NOT NULL)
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
