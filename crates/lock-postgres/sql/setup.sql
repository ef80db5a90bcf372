-- Creates the table and the functions of lock-postgres, or upgrades the functions. Run it as a role that can create
-- tables in the schema and that owns the existing functions. It is a single statement, so it either succeeds completely
-- or changes nothing.
--
-- A role that only uses the locks needs these permissions:
--
--   GRANT USAGE ON SCHEMA public TO program;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON public.lock_lease TO program;

DO $setup$ BEGIN

-- Clients that start together run this one after the other.
PERFORM pg_advisory_xact_lock(hashtextextended('', seed()));
create_schema();

-- One row for each key that was locked recently, and a few rows of bookkeeping whose names are empty or start with `%`.
--
-- In the row of a key, `until` is when the lease expires or was released, `told` is the waiter that was notified last,
-- `undone` has the owner ids of cancelled acquires, and `record` is the run history.
CREATE TABLE IF NOT EXISTS public.lock_lease (
  name text COLLATE "C" PRIMARY KEY,
  token bigint NOT NULL,
  owner text,
  until timestamptz NOT NULL,
  ttl integer NOT NULL DEFAULT 0,
  waiters text[] NOT NULL DEFAULT '{}',
  told text,
  undone jsonb NOT NULL DEFAULT '{}',
  record text
) WITH (fillfactor = 50);

-- Compressing a long queue would slow down every handoff. An existing table is not altered, because waiting for its
-- exclusive lock would block renewals.
IF (SELECT xmin FROM pg_catalog.pg_class WHERE reltype = table_oid()) = pg_current_xact_id()::xid THEN
  ALTER TABLE public.lock_lease ALTER waiters SET STORAGE EXTERNAL;
END IF;

-- Grants free keys to claims, with leases of `ttl` ms, and never waits for a holder. It returns a row for each claim. A
-- rejected claim has no token, and `free_in` is the time until the key may be free. For a granted claim, `free_in`
-- identifies this table instead, so that a client detects when the table has been replaced. Older clients depend on the
-- signature, so it cannot have another column.
--
-- This is a function because its plans are cached: planning the statements costs three times as much as executing them.
-- The settings keep a plan that was made for an empty table from scanning a large one.
--
-- Why two claims are never both granted a key: a grant first locks the row of the key FOR UPDATE, and only one
-- transaction can hold that lock. The conditions are checked on the version that is locked: READ COMMITTED checks them
-- again if the row has changed, and REPEATABLE READ fails with 40001. The second statement finds that version by its
-- ctid, which no other transaction can change now. A key without a row is granted by inserting the row, which the
-- primary key allows only once. `ON CONFLICT (name)` fails if the primary key is missing.
--
-- Why no key is granted while a fenced transaction is open: every grant needs the key's advisory lock in exclusive
-- mode, and `lock_fence` holds it in shared mode. A row lock is not enough, because PostgreSQL can lose a FOR KEY SHARE
-- lock that is taken while a concurrent UPDATE moves the row to another page, and can grant one next to a FOR UPDATE.
--
-- Why a cancelled claim is never granted: its owner id is in the column `undone` of the same row, which is checked on
-- the version that is locked. Owner ids are unique, so the ids of all claims can be compared with each row.
CREATE OR REPLACE FUNCTION public.lock_acquire(names text[], owners text[], ttl integer)
RETURNS TABLE (number integer, token bigint, free_in bigint) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off AS $lock$
DECLARE
  lease_length CONSTANT interval := ttl * interval '1 ms';
  -- A new token is the current time in microseconds, unless the key has already had a larger one.
  clock_token CONSTANT bigint := date_part('epoch', clock_timestamp()) * 1000000;
  table_id bigint;
  paused_until timestamptz;
  pause_ms integer;
  locked_rows tid[];
  all_released boolean;
  granted_count integer;
  holder text;
  holder_ttl integer;
BEGIN
  -- 1. Make the commit wait for the disk, even if the role's other transactions do not. If the wait for a synchronous
  -- standby is cancelled, the server reports that only as a warning, so the client must receive warnings.
  IF current_setting('synchronous_commit') = 'off' OR current_setting('client_min_messages') = 'error' THEN
    PERFORM durably();
  END IF;

  -- 2. If the table has lost its rows, their holders may still be working. Reject all claims until those leases expire.
  SELECT state.token + table_oid(), state.until, state.ttl INTO table_id, paused_until, pause_ms
  FROM public.lock_lease AS state WHERE state.name = '%table';
  IF table_id IS NULL OR (pause_ms > 0 AND paused_until > clock_timestamp()) THEN
    IF table_id IS NULL THEN
      -- This call is the first to detect the loss, so it starts the pause.
      paused_until := clock_timestamp() + lease_length;
      INSERT INTO public.lock_lease (name, token, until, ttl, told, record)
      VALUES ('%table', clock_token, paused_until, lock_acquire.ttl, table_oid(), '') ON CONFLICT (name) DO NOTHING;
    ELSIF paused_until > clock_timestamp() + pause_ms * interval '1 ms' THEN
      -- The clock moved backward, which must not lengthen the pause.
      paused_until := clock_timestamp() + pause_ms * interval '1 ms';
      UPDATE public.lock_lease AS state SET until = paused_until WHERE state.name = '%table';
    END IF;
    free_in := extract(epoch FROM paused_until - clock_timestamp()) * 1000;
    FOR claim IN 1..cardinality(names) LOOP
      number := claim;
      RETURN NEXT;
    END LOOP;
    RETURN;
  END IF;

  -- 3. Lock the rows of the keys that are free and have no waiters, or that their claim already holds.
  --
  -- The advisory lock must come before the row lock. Otherwise a fence could add its row lock next to ours, and a later
  -- fence with an older snapshot would mistake this grant for a renewal.
  SELECT array_agg(locked.row_id), bool_and(locked.is_released) INTO locked_rows, all_released FROM (
    SELECT lease.ctid AS row_id, lease.owner IS NULL AND lease.token < clock_token AND lease.ttl > 0 AS is_released
    FROM public.lock_lease AS lease
    WHERE lease.name = ANY (names) AND CASE
      WHEN ((is_free(lease) AND lease.waiters = '{}') OR lease.owner = ANY (owners))
        AND (lease.undone = '{}' OR NOT lease.undone ?| owners)
      THEN pg_try_advisory_xact_lock(hashtextextended(lease.name, seed()))
    END
    FOR UPDATE SKIP LOCKED
  ) AS locked;

  -- 4. The fast path: every claim gets its key, and the clock is its token. This avoids RETURNING, which is expensive.
  IF all_released AND cardinality(locked_rows) = cardinality(names) THEN
    UPDATE public.lock_lease AS lease
    SET owner = owners[array_position(names, lease.name)], until = clock_timestamp() + lease_length,
      ttl = lock_acquire.ttl, token = clock_token
    WHERE lease.ctid = ANY (locked_rows);
    GET DIAGNOSTICS granted_count = ROW_COUNT;
    IF granted_count < cardinality(names) THEN
      RAISE EXCEPTION 'a trigger or a policy prevents updates of lock_lease';
    END IF;
    token := clock_token;
    free_in := table_id;
    FOR claim IN 1..granted_count LOOP
      number := claim;
      RETURN NEXT;
    END LOOP;
    RETURN;
  END IF;

  -- 5. Grant the keys that step 3 locked. A claim that already holds its key keeps its token.
  IF locked_rows IS NOT NULL THEN
    RETURN QUERY UPDATE public.lock_lease AS lease
    SET owner = owners[array_position(names, lease.name)], until = clock_timestamp() + lease_length,
      ttl = lock_acquire.ttl,
      token = CASE WHEN lease.owner = ANY (owners) THEN lease.token ELSE next_token(lease, clock_token) END
    WHERE lease.ctid = ANY (locked_rows) RETURNING array_position(names, lease.name), lease.token, table_id;
  END IF;

  -- The remaining steps run for each claim that doesn't hold its key yet.
  FOR number, free_in, holder_ttl, holder IN
    SELECT claim.number, extract(epoch FROM lease.until - clock_timestamp()) * 1000, lease.ttl, lease.owner
    FROM unnest(names, owners) WITH ORDINALITY AS claim (name, owner, number) LEFT JOIN LATERAL (
      SELECT * FROM public.lock_lease AS lease WHERE lease.name = claim.name LIMIT 1
    ) AS lease ON true
    WHERE lease.owner IS DISTINCT FROM claim.owner ORDER BY claim.number
  LOOP
    token := NULL;

    -- 6. If the key has no row, grant it by inserting one.
    IF free_in IS NULL THEN
      IF pg_try_advisory_xact_lock(hashtextextended(names[number], seed())) THEN
        INSERT INTO public.lock_lease AS lease (name, token, owner, until, ttl)
        VALUES (names[number],
          greatest(clock_token, (SELECT deleted.token + 1 FROM public.lock_lease AS deleted WHERE deleted.name = '')),
          owners[number], clock_timestamp() + lease_length, lock_acquire.ttl)
        ON CONFLICT (name) DO NOTHING RETURNING lease.token, table_id INTO token, free_in;
      END IF;
      RETURN NEXT;
      CONTINUE;
    END IF;

    -- 7. The lease of a group can be that of a reader that has left. End it if all other readers have expired. They are
    -- checked again once the row is locked, because no reader can join or renew from then on.
    IF strpos(holder, ':') > 0 AND free_in > 0 THEN
      PERFORM FROM public.lock_lease AS lease WHERE lease.name = names[number] AND CASE
        WHEN lease.owner = holder AND NOT has_readers(holder)
        THEN pg_try_advisory_xact_lock(hashtextextended(lease.name, seed()))
      END
      FOR UPDATE SKIP LOCKED;
      IF FOUND AND NOT has_readers(holder) THEN
        UPDATE public.lock_lease AS lease SET until = clock_timestamp() WHERE lease.name = names[number];
        free_in := 0;
      END IF;
    END IF;

    -- 8. If the key is free, grant it unless another waiter comes first. The grant removes the claim's own entry from
    -- the queue, and the entry for which the key was reserved.
    IF holder IS NULL OR free_in <= 0 THEN
      UPDATE public.lock_lease AS lease
      SET owner = owners[number], until = clock_timestamp() + lease_length, ttl = lock_acquire.ttl,
        token = next_token(lease, clock_token),
        waiters = ARRAY (
          SELECT waiter FROM unnest(lease.waiters) AS waiter WHERE owner_of(waiter) <> owners[number]
            AND (lease.owner IS NULL AND owner_of(waiter) = owner_of(lease.told)) IS NOT true)
      WHERE lease.name = (
        SELECT queued.name FROM public.lock_lease AS queued WHERE queued.name = names[number] AND CASE
          WHEN is_free(queued) AND NOT queued.undone ? owners[number] AND (
            -- The claim is the first waiter, or the queue is empty.
            starts_with(queued.waiters[1], owners[number]) IS NOT false
            -- An older client is next. Its claim can't be recognized, so any claim is accepted.
            OR is_channel(queued.waiters[1]) OR (queued.owner IS NULL AND is_channel(queued.told))
            -- All waiters are dead, because live ones keep `until` recent.
            OR ms_since(queued.until) NOT BETWEEN 0 AND ABANDONED_QUEUE_MS + grace_of(queued.waiters[1]))
          THEN pg_try_advisory_xact_lock(hashtextextended(queued.name, seed()))
        END
        FOR UPDATE SKIP LOCKED)
      RETURNING lease.token INTO token;
      IF FOUND THEN
        free_in := table_id;
        RETURN NEXT;
        CONTINUE;
      END IF;

    -- 9. If the key is held and the clock has moved backward, shorten the lease to its TTL from now. This skips a
    -- locked row, because a release that has locked it may be waiting for a row that is locked here.
    ELSIF free_in > holder_ttl THEN
      UPDATE public.lock_lease AS lease SET until = clock_timestamp() + lease.ttl * interval '1 ms'
      WHERE lease.until > clock_timestamp() + lease.ttl * interval '1 ms' AND lease.name = (
        SELECT held.name FROM public.lock_lease AS held WHERE held.name = names[number] FOR NO KEY UPDATE SKIP LOCKED);
      free_in := holder_ttl;
    END IF;

    -- 10. Reject the claim. A writer that waits for readers keeps new readers out for a second, and must retry before
    -- that. The signature has no parameter for a caller that won't wait, so such a caller marks its query with a
    -- comment. Older clients never do.
    IF is_reader_group(holder) AND strpos(current_query(), 'not_a_waiting_writer()') = 0 THEN
      INSERT INTO public.lock_lease (name, token, until)
      SELECT '%wanted:' || lease.name, lease.token, clock_timestamp() + interval '1 s'
      FROM public.lock_lease AS lease WHERE lease.name = names[number] AND lease.owner = holder
      ON CONFLICT (name) DO UPDATE SET token = excluded.token, until = excluded.until;
      free_in := least(free_in, WRITER_RETRY_MS);
    END IF;
    RETURN NEXT;
  END LOOP;
END $lock$;

-- Releases the keys that the claims hold, and returns the numbers of those claims. A claim that is waiting leaves its
-- queue instead. `names` is sorted. A released key goes to its first waiter; see `lock_wait` for the queue.
--
-- Unless a key is granted, the commit does not wait for the disk: if a server crash loses a release, the key only stays
-- locked until its lease expires.
--
-- A grant to a waiter follows the rules of `lock_acquire`, and PostgreSQL delivers its notification after the commit.
-- With synchronous standbys, the key is only reserved. If the wait for a standby were cancelled, only the releasing
-- client would be warned, and the waiter would rely on a grant that a failover can lose.
CREATE OR REPLACE FUNCTION public.lock_release(names text[], owners text[]) RETURNS SETOF integer LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off AS $lock$
DECLARE
  freed integer;
  grantable text[];
  table_id bigint;
  lease record;
  queue text[];
  waiter text;
  may_grant boolean;
  granted bigint;
  has_granted boolean;
  -- The `%wanted:` rows of the keys whose last waiting writer has left.
  unwanted text[];
  unused text;
BEGIN
  IF cardinality(names) = 1 THEN
    UPDATE public.lock_lease SET owner = NULL, until = clock_timestamp(), told = NULL
    WHERE name = names[1] AND owner = owners[1] AND waiters = '{}';
  ELSE
    -- The settings force an index scan, so rows are locked in the order of their names. To keep that order, a batch in
    -- which any key has waiters is left to the loop entirely.
    UPDATE public.lock_lease SET owner = NULL, until = clock_timestamp(), told = NULL
    WHERE name = ANY (names) AND owner = ANY (owners) AND waiters = '{}'
      AND NOT EXISTS (SELECT FROM public.lock_lease WHERE name = ANY (names) AND waiters <> '{}');
  END IF;
  GET DIAGNOSTICS freed = ROW_COUNT;
  IF freed = cardinality(names) THEN
    FOR claim IN 1..freed LOOP
      RETURN NEXT claim;
    END LOOP;
  ELSE
    IF freed > 0 THEN
      RETURN QUERY SELECT array_position(names, held.name) FROM public.lock_lease AS held
      WHERE held.name = ANY (names) AND held.xmin = pg_current_xact_id()::xid;
    ELSIF pg_current_xact_id_if_assigned() IS NULL AND current_setting('synchronous_standby_names') = '' THEN
      -- A transaction without an id has locked no row, so these advisory locks come first.
      SELECT state.token + table_oid(), ARRAY (
        SELECT held.name FROM public.lock_lease AS held WHERE held.name = ANY (names) AND CASE
          WHEN held.owner = ANY (owners) THEN pg_try_advisory_xact_lock(hashtextextended(held.name, seed()))
        END)
      INTO table_id, grantable FROM public.lock_lease AS state
      WHERE state.name = '%table' AND NOT (state.ttl > 0 AND state.until > clock_timestamp());
    END IF;
    FOR claim IN 1..cardinality(names) LOOP
      -- An evicted holder that releases has stopped its work, so its key need not stay locked until the lease expires.
      SELECT held.owner, held.waiters, held.undone,
        held.owner IN (owners[claim], overlay(owners[claim] PLACING '000000000000' FROM 1)) AS is_freed
      INTO lease FROM public.lock_lease AS held
      WHERE held.name = names[claim] AND (
        held.owner IN (owners[claim], overlay(owners[claim] PLACING '000000000000' FROM 1))
        OR strpos(array_to_string(held.waiters, ' '), owners[claim]) > 0)
      FOR NO KEY UPDATE;
      CONTINUE WHEN NOT FOUND;
      IF lease.owner = owners[claim] THEN
        RETURN NEXT claim;
      END IF;
      queue := lease.waiters;
      waiter := entry_of(queue, owners[claim]);
      queue := array_remove(queue, waiter);
      -- A writer that gives up no longer keeps readers out. Those at the front of the queue can join a group now.
      IF NOT is_reader(waiter) THEN
        IF NOT has_writer(queue) THEN
          unwanted := unwanted || ('%wanted:' || names[claim]);
        END IF;
        FOREACH waiter IN ARRAY queue LOOP
          EXIT WHEN (is_reader_group(lease.owner) AND is_reader(waiter)) IS NOT true;
          IF NOT polls(waiter) THEN
            unused := pg_notify(channel_of(waiter), names[claim]);
          END IF;
        END LOOP;
      END IF;
      IF NOT coalesce(lease.is_freed, starts_with(lease.waiters[1], owners[claim])) THEN
        UPDATE public.lock_lease SET waiters = queue WHERE name = names[claim];
        CONTINUE;
      END IF;
      freed := freed + 1;
      LOOP
        waiter := queue[1];
        EXIT WHEN waiter IS NULL;
        IF NOT lease.undone ? owner_of(waiter) THEN
          -- The first test is much cheaper, and only misses the waiters of this session.
          EXIT WHEN is_alive_elsewhere(waiter);
          EXIT WHEN is_alive(waiter);
        END IF;
        queue := queue[2:];
      END LOOP;
      -- An unresponsive waiter blocks the key for its TTL. After that, all others have waited too long for a grant.
      may_grant := names[claim] = ANY (grantable) AND CASE WHEN NOT is_channel(waiter)
        THEN age_of(waiter) < least(2000, ttl_of(waiter) / 3) END;
      -- A dead inbox seems alive while another transaction tests it. Tests of its second lock don't conflict that way.
      IF may_grant AND pg_try_advisory_xact_lock_shared(hashtextextended(channel_of(waiter), 1)) THEN
        may_grant := channel_of(waiter) IN (SELECT pg_listening_channels());
      END IF;
      IF may_grant THEN
        UPDATE public.lock_lease AS held
        SET owner = owner_of(waiter), ttl = ttl_of(waiter),
          until = clock_timestamp() + ttl_of(waiter) * interval '1 ms',
          token = greatest(held.token + 1, (date_part('epoch', clock_timestamp()) * 1000000)::bigint),
          told = waiter, waiters = queue[2:]
        WHERE held.name = (SELECT name FROM public.lock_lease WHERE name = names[claim] FOR UPDATE SKIP LOCKED)
        RETURNING held.token INTO granted;
        IF FOUND THEN
          has_granted := true;
          unused := pg_notify(channel_of(waiter),
            concat_ws(' ', '%' || owner_of(waiter), granted, table_id, names[claim]));
          CONTINUE;
        END IF;
      END IF;
      UPDATE public.lock_lease SET owner = NULL, until = clock_timestamp(), told = waiter,
        waiters = CASE WHEN is_channel(waiter) THEN queue[2:] ELSE queue END
      WHERE name = names[claim];
      IF NOT polls(waiter) THEN
        unused := pg_notify(channel_of(waiter), names[claim]);
      END IF;
    END LOOP;
    -- As in `lock_wait`, these rows are locked after the rows of all keys.
    IF unwanted IS NOT NULL THEN
      DELETE FROM public.lock_lease WHERE name = ANY (unwanted);
    END IF;
  END IF;
  IF freed > 0 AND strpos(array_to_string(names, ''), '#permit') > 0 THEN
    BEGIN
      PERFORM public.lock_pass_permits(names);
    EXCEPTION WHEN transaction_rollback OR lock_not_available OR insufficient_privilege OR undefined_function THEN
      -- The release must not fail because of the queue. The next poll of a waiter finds the permit.
      NULL;
    END;
  END IF;
  IF has_granted THEN
    unused := durably();
  ELSE
    unused := lazily();
  END IF;
END $lock$;

-- Ties the calling transaction to a held lock: no other client is granted the key until the transaction ends. Fails
-- with SQLSTATE LOST0 if the lock is no longer held with this token. Rolling back to an earlier savepoint removes the
-- fence.
CREATE OR REPLACE FUNCTION public.lock_fence(key text, token bigint, prefix text DEFAULT 'lock') RETURNS void
LANGUAGE plpgsql AS $lock$
DECLARE
  lock_name text COLLATE "C" := prefix || ':' || replace(key, '%', '%25');
  lease_ttl integer;
  row_type oid;
  idle interval := current_setting('idle_in_transaction_session_timeout')::interval;
BEGIN
  IF octet_length(convert_to(lock_name, 'UTF8')) > 1000 THEN
    -- The first 60 characters. A SQL_ASCII database counts bytes, so the pattern counts UTF-8 sequences there.
    lock_name := CASE getdatabaseencoding()
      WHEN 'SQL_ASCII' THEN substring(lock_name FROM E'^(?:[^\\x80-\\xbf][\\x80-\\xbf]*){60}')
      ELSE left(lock_name, 60)
    END || '%~' || encode(sha256(convert_to(lock_name, 'UTF8')), 'hex');
  END IF;
  -- This blocks grants from now on, and waits for a grant that is in progress.
  PERFORM pg_advisory_xact_lock_shared(hashtextextended(lock_name, seed()));
  -- READ COMMITTED sees every earlier grant here. With an older snapshot, the row lock fails with 40001, because the
  -- grant locked the row FOR UPDATE. Renewals and releases do not conflict with this lock.
  -- The row type is looked up after this statement's FROM has locked the table. Otherwise a cached plan could keep the
  -- type of a table that has been replaced.
  SELECT table_oid(), held.ttl INTO row_type, lease_ttl FROM (SELECT) AS one LEFT JOIN (
    SELECT lease.ttl FROM public.lock_lease AS lease
    WHERE lease.name = lock_name AND lease.token = lock_fence.token AND lease.owner IS NOT NULL
    FOR KEY SHARE
  ) AS held ON true;
  -- VACUUM FULL and CLUSTER discard the flag by which an old row version shows that it was locked FOR UPDATE, and a
  -- copy of the table never had it. So the table must have the same file and name as in the snapshot. The query reads
  -- the catalog as of the snapshot, while the two functions see its current state.
  IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
    PERFORM FROM pg_catalog.pg_class AS class JOIN pg_catalog.pg_namespace AS schema ON schema.oid = class.relnamespace
    WHERE class.relname = 'lock_lease' AND CASE WHEN class.reltype = row_type THEN
      class.relfilenode = pg_relation_filenode(class.oid)
      AND schema.nspname = (pg_identify_object_as_address(class.tableoid, class.oid, 0)).object_names[1]
    END;
    IF NOT FOUND THEN
      RAISE EXCEPTION 'cannot check the lock on %, because the lock table was rewritten during this transaction',
        quote_literal(key) USING ERRCODE = 'serialization_failure', HINT = 'Roll back, and retry the transaction.';
    END IF;
  END IF;
  IF lease_ttl IS NULL THEN
    RAISE EXCEPTION 'the lock on % is no longer held with token %', quote_literal(key), token
    USING ERRCODE = 'LOST0', HINT = 'Another client may hold the lock now. Roll back, and acquire the lock again. '
      'In REPEATABLE READ, begin the transaction after the lock was acquired. '
      'If the lock is held, check the key (a permit has its own), the prefix, the schema, and row-level security.';
  END IF;
  -- These settings last until the transaction ends. They keep a dead client from holding the key much longer than a
  -- TTL.
  IF idle = interval '0' OR idle > lease_ttl * interval '1 ms' THEN
    PERFORM set_config('idle_in_transaction_session_timeout', lease_ttl::text, true);
  END IF;
  PERFORM set_config('tcp_user_timeout', lease_ttl::text, true);
  IF version() LIKE '%linux%' THEN
    PERFORM set_config('client_connection_check_interval', lease_ttl::text, true);
  END IF;
END $lock$;

setup_queue();

setup_shared();

setup_permits();

-- This row identifies the table. Its `token` is the time of creation, and `until` is the end of a pause after data
-- loss.
INSERT INTO public.lock_lease (name, token, until, told, record)
VALUES ('%table', date_part('epoch', clock_timestamp()) * 1000000, clock_timestamp(), table_oid(), '')
ON CONFLICT (name) DO NOTHING;

-- In the row with the empty name, `record` is the format version and `ttl` is the version of the functions.
INSERT INTO public.lock_lease (name, token, until, ttl, record)
VALUES ('', 0, clock_timestamp(), functions(), '1') ON CONFLICT (name) DO UPDATE SET ttl = excluded.ttl;

END $setup$;
