-- Ties the calling transaction to a held lock: no other client is granted the key until the transaction ends. Fails
-- with SQLSTATE LOST0 if the lock is no longer held with this token. Rolling back to an earlier savepoint removes the
-- fence. A query that only calls this function fails with SQLSTATE 25P01 unless it is part of a transaction.
CREATE OR REPLACE FUNCTION @schema.lock_fence(key text, token bigint, prefix text DEFAULT 'lock') RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off AS $lock$
DECLARE
  lock_name text COLLATE "C" := prefix || ':' || replace(key, '%', '%25');
  lease_ttl integer;
  row_type oid;
  statement_id text := @statement_id;
  call_row tid;
  -- An assignment is much faster than PERFORM.
  unused text;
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
  unused := pg_advisory_xact_lock_shared(hashtextextended(lock_name, @seed));
  -- READ COMMITTED sees every earlier grant here. With an older snapshot, the row lock fails with 40001, because the
  -- grant locked the row FOR UPDATE. Renewals and releases do not conflict with this lock.
  SELECT lease.ttl INTO lease_ttl FROM @schema.lock_lease AS lease
  WHERE lease.name = lock_name AND lease.token = lock_fence.token AND lease.owner IS NOT NULL
  FOR KEY SHARE;
  -- VACUUM FULL and CLUSTER discard the flag by which an old row version shows that it was locked FOR UPDATE, and a
  -- copy of the table never had it. So the table must have the same file and name as in the snapshot. The query reads
  -- the catalog as of the snapshot, while the two functions see its current state.
  IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
    -- Without the table in its FROM, a cached plan could keep the type of a table that has been replaced.
    SELECT @table_oid INTO row_type
    FROM (SELECT) AS one LEFT JOIN @schema.lock_lease ON false;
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
    unused := set_config('idle_in_transaction_session_timeout', lease_ttl::text, true);
  END IF;
  unused := set_config('tcp_user_timeout', lease_ttl::text, true);
  IF version() LIKE '%linux%' THEN
    unused := set_config('client_connection_check_interval', lease_ttl::text, true);
  END IF;
  -- A function can't ask whether it runs in a transaction block, so this leaves the check to a trigger at the commit.
  -- Once per statement is enough.
  IF starts_with(current_setting('lock.fence_call', true), statement_id) IS NOT true THEN
    -- After SET CONSTRAINTS ALL IMMEDIATE, the trigger already runs during the insert, and must pass.
    unused := set_config('lock.fence_call', 'inserting', true);
    INSERT INTO @schema.lock_fence_call DEFAULT VALUES RETURNING ctid INTO call_row;
    unused := set_config('lock.fence_call', statement_id || coalesce(current_query(), ''), true);
    -- A sequential scan would make all SERIALIZABLE transactions with a fence conflict with each other.
    DELETE FROM @schema.lock_fence_call WHERE ctid = call_row;
  END IF;
END $lock$;
