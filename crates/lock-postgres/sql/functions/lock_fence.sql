-- Ties the calling transaction to a held lock: no other client is granted the key until the transaction ends. Fails
-- with SQLSTATE LOST0 if the lock is no longer held with this token. Rolling back to an earlier savepoint removes the
-- fence.
CREATE OR REPLACE FUNCTION @schema.lock_fence(key text, token bigint, prefix text DEFAULT 'lock') RETURNS void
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
  PERFORM pg_advisory_xact_lock_shared(hashtextextended(lock_name, @seed));
  -- READ COMMITTED sees every earlier grant here. With an older snapshot, the row lock fails with 40001, because the
  -- grant locked the row FOR UPDATE. Renewals and releases do not conflict with this lock.
  -- The row type is looked up after this statement's FROM has locked the table. Otherwise a cached plan could keep the
  -- type of a table that has been replaced.
  SELECT @table_oid, held.ttl INTO row_type, lease_ttl
  FROM (SELECT) AS one LEFT JOIN (
    SELECT lease.ttl FROM @schema.lock_lease AS lease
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
