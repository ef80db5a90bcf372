-- Semaphores. A permit is the ordinary lock `<stem><index>`, where the stem ends with `#permit`. These functions only
-- suggest which permit a client should try, so a bug or a lost row costs time but never grants anything.
--
-- Each waiting caller has a ticket, which is the row `%queue:<hash of the stem>:<ticket id>`. Its `token` is the time
-- of arrival, `ttl` is the caller's number of permits, and `waiters` has the channel and the id of its waiter. `told`
-- is NULL until the ticket is offered an index, and becomes empty when that permit is released again. The row
-- `%queue:<hash of the stem>` records that the first `ttl` permits were all held or offered less than a second ago.
--
-- A large semaphore that is nearly full also has a free list, so that callers don't have to scan its permits. This is
-- the column `waiters` of the row `%free:<hash of the stem>`. A scan of the first `ttl` permits writes it, and releases
-- add to it. Acquires don't change it, so a listed permit may be held. If `told` is `all`, the permits that aren't
-- listed count as held until `until`. The next scan then finds those that became free without a release.
--
-- An advisory lock on the name of the queue orders all these changes. Its holder never waits for the row of a key.

-- Returns up to `wanted` indexes that are neither held nor offered. Returns NULL without searching if earlier callers
-- are waiting and have just searched. The result comes from one snapshot, and is random so that concurrent callers
-- rarely collide.
CREATE OR REPLACE FUNCTION @schema.lock_find_permits(stem text, permits integer, wanted integer, skips_fenced boolean)
RETURNS integer[] LANGUAGE plpgsql
@index_scans AS $lock$
DECLARE
  -- The size up to which a search checks every permit of a semaphore.
  max_permits_without_list CONSTANT integer := 64;
  -- How many permits a search checks before an incomplete free list.
  random_probes CONSTANT integer := 8;
  -- How many entries of a free list a search skips without cleaning it up.
  max_skipped CONSTANT integer := 3;
  -- The length up to which releases add to a free list.
  max_listed CONSTANT integer := @max_listed;
  queue text := @queue_of(stem);
  first integer := floor(random() * permits);
  fenced bigint[] := '{}';
  listed integer[];
  is_complete boolean;
  found_free integer[];
  scan_limit integer;
BEGIN
  IF EXISTS (SELECT FROM @schema.lock_lease WHERE name = queue AND ttl >= permits
      AND until - clock_timestamp() BETWEEN '0' AND '1 s')
    AND EXISTS (SELECT FROM @schema.lock_lease AS ticket
      WHERE @is_live_ticket(ticket, queue) AND told IS NULL AND ttl >= permits)
  THEN
    RETURN NULL;
  END IF;
  -- Nothing is granted during a pause after data loss.
  IF EXISTS (SELECT FROM @schema.lock_lease
    WHERE name = '%table' AND until - clock_timestamp() BETWEEN '0' AND ttl * interval '1 ms')
  THEN
    RETURN '{}';
  END IF;
  IF skips_fenced AND has_table_privilege('pg_catalog.pg_locks', 'SELECT') THEN
    fenced := ARRAY (@fenced_keys);
  END IF;
  IF permits <= max_permits_without_list THEN
    RETURN ARRAY (
      SELECT permit FROM (SELECT (first + generate_series(0, permits - 1)) % permits AS permit) AS candidate
      WHERE @is_available(stem, permit, fenced, queue)
      LIMIT wanted);
  END IF;

  -- The third attempt follows a scan. It only fails if other callers have already taken all that the scan found.
  FOR attempt IN 1..5 LOOP
    -- 1. Check the free list. If it is incomplete, a few other permits come first, because most may be free.
    WITH list AS MATERIALIZED (
      SELECT (told = 'all' AND ttl >= permits AND until - clock_timestamp() BETWEEN '0' AND '1 s') IS true AS has_all,
        ARRAY (SELECT entry FROM unnest(waiters::integer[]) AS entry WHERE entry < permits ORDER BY random()) AS entries
      FROM (SELECT) AS one LEFT JOIN @schema.lock_lease ON name = @free_list_of(stem)
    )
    SELECT has_all, entries, ARRAY (
      SELECT permit FROM unnest(ARRAY (
        SELECT (first + step) % permits FROM generate_series(1, random_probes) AS step
        WHERE NOT has_all AND (first + step) % permits <> ALL (entries)) || entries) AS permit
      WHERE @is_available(stem, permit, fenced, queue)
      LIMIT wanted)
    INTO is_complete, listed, found_free FROM list;
    EXIT WHEN is_complete OR cardinality(found_free) = wanted;

    -- 2. Wait for releases and for another caller's scan, and then check the list again.
    PERFORM pg_advisory_xact_lock(hashtextextended(queue, @seed)), @lazily;
    CONTINUE WHEN attempt = 1;

    -- 3. Scan for enough permits to serve the next callers too. The list includes those that are offered or fenced.
    SELECT wanted + max_listed / 2 + cardinality(fenced) + count(*) INTO scan_limit
    FROM @schema.lock_lease AS ticket
    WHERE @is_live_ticket(ticket, queue) AND told <> '';
    listed := ARRAY (
      SELECT permit FROM (SELECT (first + generate_series(0, permits - 1)) % permits AS permit) AS candidate
      WHERE @is_unheld(stem, permit)
      LIMIT scan_limit);
    INSERT INTO @schema.lock_lease (name, token, until, ttl, waiters, told)
    VALUES (@free_list_of(stem), 0, clock_timestamp() + interval '1 s', permits, listed::text[],
      CASE WHEN cardinality(listed) < scan_limit THEN 'all' END)
    ON CONFLICT (name) DO UPDATE
    SET until = excluded.until, ttl = excluded.ttl, waiters = excluded.waiters, told = excluded.told;
  END LOOP;

  -- 4. If the search had to skip several entries, remove the permits that are held from the list.
  listed := CASE WHEN cardinality(found_free) < wanted THEN listed
    ELSE listed[1:array_position(listed, found_free[wanted])] END;
  IF cardinality(listed) - cardinality(found_free) > max_skipped THEN
    IF pg_try_advisory_xact_lock(hashtextextended(queue, @seed)) THEN
      UPDATE @schema.lock_lease
      SET waiters = ARRAY (SELECT permit FROM unnest(waiters) AS permit WHERE @is_unheld(stem, permit))
      WHERE name = @free_list_of(stem);
      PERFORM @lazily;
    END IF;
  END IF;
  RETURN found_free;
END $lock$;
