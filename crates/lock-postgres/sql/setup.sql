-- What lock-postgres needs in a database. Whoever may create tables in the schema runs this once; a program that only
-- uses the locks then needs these rights:
--
--   GRANT USAGE ON SCHEMA public TO program;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON public.lock_lease TO program;

-- A row for each key that was locked lately. The row without a name has the number of the format, the newest token of all
-- rows that were deleted, and the time from which old rows may be deleted again.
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

-- Its `ttl` is the number of the functions below, which a program with newer ones replaces: raise it with each change.
INSERT INTO public.lock_lease (name, token, until, ttl, record)
VALUES ('', 0, clock_timestamp(), functions(), '1') ON CONFLICT (name) DO UPDATE SET ttl = excluded.ttl;

-- Grants free keys to claims, with leases of `ttl` ms. A function, because its plans stay in the session: to plan the
-- statements anew would cost three times as much as to execute them. It never waits for a holder. What a statement costs
-- is mostly its start, so one serves all claims. Plans outlive the time when the table is small, and must not read all of
-- it.
--
-- Why two claims are never both granted a key: a grant first locks the row of the key FOR UPDATE, and no two transactions
-- have that lock. The conditions are checked on the version that is locked: in READ COMMITTED once more if the row has
-- changed; in REPEATABLE READ a change is an error (40001), and nothing is granted. The second statement finds that
-- version by its place, which nobody else can change now. A key without a row is granted by inserting its row, which only
-- a single transaction can do.
--
-- Why no grant comes before the end of a fenced transaction: `lock_fence` locks the row FOR KEY SHARE, which conflicts with
-- FOR UPDATE. The UPDATE changes no indexed column, and would pass alone. It keeps the stronger lock that its transaction
-- has, so that a fence with an older snapshot notices the grant.
--
-- Why an undone claim is never granted: its owner id is in the same row, and looked for on the version that is locked. No
-- two claims have the same owner id, so the ids of all claims may be compared with each row.
CREATE OR REPLACE FUNCTION public.lock_acquire(names text[], owners text[], ttl integer)
RETURNS TABLE (number integer, token bigint, free_in bigint) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off AS $lock$
DECLARE
  ends interval := ttl * interval '1 ms';
  newest bigint := date_part('epoch', clock_timestamp()) * 1000000;
  longest integer;
  free tid[];
  are_released boolean;
  granted integer;
BEGIN
  -- The commit waits for the disk, also where the user's transactions do not.
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
  SELECT array_agg(locked.place), bool_and(locked.is_released) INTO free, are_released FROM (
    SELECT lease.ctid AS place, lease.owner IS NULL AND lease.token < newest AS is_released
    FROM public.lock_lease AS lease
    WHERE lease.name = ANY (names)
      AND (lease.owner IS NULL OR lease.until < clock_timestamp() OR lease.owner = ANY (owners))
      AND (lease.undone = '{}' OR NOT lease.undone ?| owners)
    FOR UPDATE SKIP LOCKED
  ) AS locked;
  IF are_released AND cardinality(free) = cardinality(names) THEN
    -- The usual case needs no RETURNING, which is dear: each claim gets its key, and the clock is the token of each.
    UPDATE public.lock_lease AS lease
    SET owner = owners[array_position(names, lease.name)], until = clock_timestamp() + ends, ttl = lock_acquire.ttl,
      token = newest
    WHERE lease.ctid = ANY (free);
    GET DIAGNOSTICS granted = ROW_COUNT;
    IF granted < cardinality(names) THEN
      RAISE EXCEPTION 'a trigger or a policy keeps rows of lock_lease from changing';
    END IF;
    token := newest;
    FOR claim IN 1..granted LOOP
      number := claim;
      RETURN NEXT;
    END LOOP;
    RETURN;
  ELSIF free IS NOT NULL THEN
    RETURN QUERY UPDATE public.lock_lease AS lease
    SET owner = owners[array_position(names, lease.name)], until = clock_timestamp() + ends, ttl = lock_acquire.ttl,
      token = CASE WHEN lease.owner = ANY (owners) THEN lease.token ELSE greatest(lease.token + 1, newest) END
    WHERE lease.ctid = ANY (free) RETURNING array_position(names, lease.name), lease.token, NULL::bigint;
  END IF;
  FOR number, free_in, longest IN
    SELECT claim.number, extract(epoch FROM lease.until - clock_timestamp()) * 1000, lease.ttl
    FROM unnest(names, owners) WITH ORDINALITY AS claim (name, owner, number) LEFT JOIN LATERAL (
      SELECT * FROM public.lock_lease AS lease WHERE lease.name = claim.name LIMIT 1
    ) AS lease ON true
    WHERE lease.owner IS DISTINCT FROM claim.owner ORDER BY claim.number
  LOOP
    token := NULL;
    IF free_in IS NULL THEN
      INSERT INTO public.lock_lease AS lease (name, token, owner, until, ttl)
      VALUES (names[number], greatest((extract(epoch FROM clock_timestamp()) * 1000000)::bigint,
        (SELECT newest.token + 1 FROM public.lock_lease AS newest WHERE newest.name = '')),
        owners[number], clock_timestamp() + ends, lock_acquire.ttl)
      ON CONFLICT DO NOTHING RETURNING lease.token INTO token;
    ELSIF free_in > longest THEN
      -- The clock was set back. No lease lasts for more than its TTL from now. A release may have the row, and wait for
      -- another that is locked here, so this does not wait for it.
      UPDATE public.lock_lease AS lease SET until = clock_timestamp() + lease.ttl * interval '1 ms'
      WHERE lease.until > clock_timestamp() + lease.ttl * interval '1 ms' AND lease.name = (
        SELECT late.name FROM public.lock_lease AS late WHERE late.name = names[number] FOR NO KEY UPDATE SKIP LOCKED);
      free_in := longest;
    END IF;
    RETURN NEXT;
  END LOOP;
END $lock$;

-- Frees the keys that the claims have, and notifies the first waiter for each. If a crash of the server loses a release,
-- the key stays taken until the lease ends, so the commit need not wait for the disk.
CREATE OR REPLACE FUNCTION public.lock_release(names text[], owners text[]) RETURNS SETOF integer LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off AS $lock$
DECLARE
  lazily text := set_config('synchronous_commit', 'off', true);
  freed integer;
BEGIN
  -- Locks the rows in the order of their names, since that is the order of the index, and nothing else is allowed to find
  -- them. A notice adds nothing to the text. If a row changes meanwhile, a second waiter may be notified, and only looks.
  UPDATE public.lock_lease AS lease
  SET owner = NULL, until = clock_timestamp(), waiters = lease.waiters[2:],
    told = CASE WHEN cardinality(lease.waiters) > 0
      THEN lease.waiters[1] || pg_notify(lease.waiters[1], lease.name)::text END
  WHERE lease.name = ANY (names) AND lease.owner = ANY (owners);
  GET DIAGNOSTICS freed = ROW_COUNT;
  IF freed = cardinality(names) THEN
    FOR claim IN 1..freed LOOP
      RETURN NEXT claim;
    END LOOP;
  ELSIF freed > 0 THEN
    RETURN QUERY SELECT array_position(names, lease.name) FROM public.lock_lease AS lease
    WHERE lease.name = ANY (names) AND lease.xmin = pg_current_xact_id()::xid;
  END IF;
END $lock$;

-- Binds a transaction to a hold: nobody else is granted the key before the transaction has ended. Fails if the hold with
-- this token is over. A rollback to a savepoint from before the call takes the effect back.
CREATE OR REPLACE FUNCTION public.lock_fence(key text, token bigint, prefix text DEFAULT 'lock') RETURNS void
LANGUAGE plpgsql AS $lock$
DECLARE
  lock_name text := prefix || ':' || replace(key, '%', '%25');
  lease_ttl integer;
  idle interval := current_setting('idle_in_transaction_session_timeout')::interval;
BEGIN
  IF octet_length(convert_to(lock_name, 'UTF8')) > 1000 THEN
    lock_name := left(lock_name, 60) || '%~' || encode(sha256(convert_to(lock_name, 'UTF8')), 'hex');
  END IF;
  -- A grant locks the row FOR UPDATE, which conflicts with this lock; a renewal and a release do not.
  SELECT lease.ttl INTO lease_ttl FROM public.lock_lease AS lease
  WHERE lease.name = lock_name AND lease.token = lock_fence.token AND lease.owner IS NOT NULL
  FOR KEY SHARE;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'the lock on % is no longer held with token %', quote_literal(key), token
    USING ERRCODE = 'LOST0', HINT = 'Another client may hold the lock now. Roll back, and acquire the lock again. '
      'In REPEATABLE READ, begin the transaction after the lock was acquired.';
  END IF;
  -- Until the end of this transaction: a client that is gone must not keep the key for longer than its lease.
  IF idle = interval '0' OR idle > lease_ttl * interval '1 ms' THEN
    PERFORM set_config('idle_in_transaction_session_timeout', lease_ttl::text, true);
  END IF;
  PERFORM set_config('tcp_user_timeout', lease_ttl::text, true);
  IF version() LIKE '%linux%' THEN
    PERFORM set_config('client_connection_check_interval', lease_ttl::text, true);
  END IF;
END $lock$;
