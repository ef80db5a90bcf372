-- Shared locks. The readers of a key form a group, which holds the key like any other owner. Its owner id starts with
-- `shared_lock:`. An eviction overwrites those 12 characters, so no reader joins or renews an evicted group.
--
-- Each reader has a row `%share:<rest of the group's id>:<owner id>`, whose `until` is when its own lease expires. The
-- key's lease lasts at least as long as each of them, and `lock_acquire` ends it once they have all expired. Every
-- change of a share locks and updates the row of the key, so it cannot run concurrently with a grant, and it fails with
-- 40001 if its snapshot is out of date.

-- Like `lock_acquire`, but a claim can also join a group, whose token it gets. `names` is sorted, and may have
-- duplicates.
--
-- The commit does not wait for the disk, because all other readers of the key would have to wait with it. A grant only
-- counts once the client has written the row of its share again, in a transaction that does wait.
CREATE OR REPLACE FUNCTION @schema.lock_acquire_shared(names text[], owners text[], ttl integer)
RETURNS TABLE (number integer, token bigint, free_in bigint) LANGUAGE plpgsql
@index_scans AS $lock$
DECLARE
  expiry timestamptz := clock_timestamp() + ttl * interval '1 ms';
  table_id bigint;
  holder text;
  is_group boolean;
  not_joined text;
  queue text[];
  waiting_readers text[];
  own_entry text;
  waiter text;
  channel text;
BEGIN
  -- During a pause after data loss, this stays NULL and `lock_acquire` rejects the claims.
  SELECT state.token + @table_oid INTO table_id
  FROM @schema.lock_lease AS state
  WHERE state.name = '%table' AND NOT (state.ttl > 0 AND state.until > clock_timestamp());
  FOR claim IN 1..cardinality(names) LOOP
    number := claim;
    token := NULL;
    -- Readers take turns, because `lock_acquire` would reject one while another is creating or releasing the group.
    -- The row lock cannot do that job: a grant must not lock the row before it has the key's own advisory lock.
    PERFORM pg_advisory_xact_lock(hashtextextended('%readers:' || names[claim], @seed));
    SELECT lease.owner, lease.waiters, @is_reader_group(lease.owner) AND lease.until > clock_timestamp(),
      (SELECT extract(epoch FROM wanted.until - clock_timestamp()) * 1000 FROM @schema.lock_lease AS wanted
        WHERE wanted.name = '%wanted:' || lease.name AND wanted.token = lease.token)
    INTO holder, queue, is_group, free_in FROM @schema.lock_lease AS lease WHERE lease.name = names[claim];
    IF free_in BETWEEN 0 AND @writer_priority_ms + @grace_ms THEN
      -- A writer is waiting. Even a slow one doesn't keep readers out for longer than this, unless the clock has moved
      -- backward. Only the readers that are ahead of it in the queue can still join.
      own_entry := @entry_of(queue, owners[claim]);
      IF (array_position(queue, own_entry) < (
        SELECT min(ordinal) FROM unnest(queue) WITH ORDINALITY AS queued (entry, ordinal)
        WHERE NOT @is_reader(entry)
      )) IS NOT true THEN
        RETURN NEXT;
        CONTINUE;
      END IF;
    END IF;
    free_in := NULL;
    IF is_group AND table_id IS NOT NULL THEN
      -- The row keeps the longest TTL, because `lock_acquire` shortens a lease that exceeds it.
      UPDATE @schema.lock_lease AS lease
      SET until = greatest(lease.until, expiry), ttl = greatest(lease.ttl, lock_acquire_shared.ttl),
        waiters = array_remove(lease.waiters,
          @entry_of(lease.waiters, owners[claim]))
      WHERE lease.name = names[claim] AND lease.owner = holder AND NOT lease.undone ? owners[claim]
      RETURNING lease.token, table_id INTO token, free_in;
      IF NOT FOUND THEN
        -- The row may be locked although it no longer matched, so this transaction must not grant the key.
        not_joined := names[claim];
      END IF;
    ELSIF names[claim] IS DISTINCT FROM not_joined THEN
      SELECT granted.token, granted.free_in INTO token, free_in
      FROM @schema.lock_acquire(ARRAY[names[claim]], ARRAY[owners[claim]], lock_acquire_shared.ttl) AS granted;
      waiting_readers := NULL;
      -- A free key is rejected if it is reserved, or if a waiter has locked its row. Unless a writer is waiting, start
      -- the group in the first reader's turn. The advisory lock comes first, as for every grant.
      IF (CASE WHEN token IS NULL AND free_in <= 0
        THEN pg_try_advisory_xact_lock(hashtextextended(names[claim], @seed)) END)
      THEN
        SELECT lease.waiters INTO waiting_readers FROM @schema.lock_lease AS lease
        WHERE lease.name = names[claim] AND NOT lease.undone ? owners[claim]
          AND NOT @has_writer(lease.waiters)
        FOR NO KEY UPDATE;
        IF FOUND THEN
          SELECT granted.token, granted.free_in INTO token, free_in FROM @schema.lock_acquire(ARRAY[names[claim]],
            ARRAY[coalesce(@owner_of(waiting_readers[1]), owners[claim])], lock_acquire_shared.ttl) AS granted;
        END IF;
      END IF;
      IF token IS NOT NULL THEN
        holder := 'shared_lock:' || substr(owners[claim], 13) || ':' || token;
        own_entry := @entry_of(waiting_readers, owners[claim]);
        UPDATE @schema.lock_lease AS lease SET owner = holder, until = expiry,
          waiters = coalesce(array_remove(waiting_readers, own_entry), lease.waiters)
        WHERE lease.name = names[claim] RETURNING lease.waiters INTO queue;
        -- The readers at the front can join now, and the first writer must retry to keep later readers out.
        FOREACH waiter IN ARRAY queue LOOP
          IF NOT @polls(waiter) THEN
            channel := @channel_of(waiter);
            PERFORM pg_notify(channel, names[claim]);
          END IF;
          EXIT WHEN NOT @is_reader(waiter);
        END LOOP;
      END IF;
    END IF;
    IF token IS NOT NULL THEN
      INSERT INTO @schema.lock_lease AS share (name, token, until)
      VALUES (@shares_of(holder) || ':' || owners[claim],
        date_part('epoch', clock_timestamp()) * 1000000, expiry)
      ON CONFLICT (name) DO UPDATE SET until = greatest(share.until, expiry);
    END IF;
    RETURN NEXT;
  END LOOP;
  -- This comes last, because `lock_acquire` changes the same setting.
  PERFORM @lazily;
END $lock$;
