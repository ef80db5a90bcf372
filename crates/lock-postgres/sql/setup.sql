-- Creates the table and the functions of lock-postgres, or upgrades the functions. Run it as a role that can create
-- tables in the schema and that owns the existing functions. It is a single statement, so it either succeeds completely
-- or changes nothing.
--
-- A role that only uses the locks needs these permissions:
--
--   GRANT USAGE ON SCHEMA @schema TO program;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON @schema.lock_lease TO program;

DO $setup$ BEGIN

-- Clients that start together run this one after the other.
PERFORM pg_advisory_xact_lock(hashtextextended('', @seed));
@create_schema

-- One row for each key that was locked recently, and a few rows of bookkeeping whose names are empty or start with `%`.
--
-- In the row of a key, `until` is when the lease expires or was released, `told` is the waiter that was notified last,
-- `undone` has the owner ids of cancelled acquires, and `record` is the run history.
--
-- The queue of a key is the column `waiters` of its row, in order of arrival. An entry has 63 characters, because older
-- clients pass it to `pg_notify` as a channel, which can't be longer:
--
-- * 32 for the owner id of the claim.
-- * 16 for the id of its locker's inbox.
-- * 1 for its kind: `w` for a writer and `r` for a reader, in upper case if it polls instead of listening.
-- * 7 for its TTL in ms if a release may grant it the key, in hex. Otherwise 0, or 1 if the waiter is slow.
-- * 7 for the last 28 bits of the time in ms when it joined, or when a polling waiter last refreshed its entry, in hex.
--
-- Older clients add the bare name of their channel instead, which starts with `lock_`.
CREATE TABLE IF NOT EXISTS @schema.lock_lease (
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
IF (SELECT xmin FROM pg_catalog.pg_class WHERE reltype = @table_oid) = pg_current_xact_id()::xid THEN
  ALTER TABLE @schema.lock_lease ALTER waiters SET STORAGE EXTERNAL;
END IF;

@functions
-- This row identifies the table. Its `token` is the time of creation, and `until` is the end of a pause after data
-- loss.
INSERT INTO @schema.lock_lease (name, token, until, told, record)
VALUES ('%table', date_part('epoch', clock_timestamp()) * 1000000, clock_timestamp(), @table_oid, '')
ON CONFLICT (name) DO NOTHING;

-- In the row with the empty name, `record` is the format version and `ttl` is the version of the functions.
INSERT INTO @schema.lock_lease (name, token, until, ttl, record)
VALUES ('', 0, clock_timestamp(), @functions_version, '1') ON CONFLICT (name) DO UPDATE SET ttl = excluded.ttl;

END $setup$;
