-- Renews the leases of readers, and returns the numbers of those that still have a share.
CREATE OR REPLACE FUNCTION @schema.lock_renew_shared(names text[], owners text[], ttl integer)
RETURNS SETOF integer LANGUAGE plpgsql
@index_scans AS $lock$
DECLARE
  durable text := @durably;
  expiry timestamptz := clock_timestamp() + ttl * interval '1 ms';
  holder text;
BEGIN
  FOR claim IN 1..cardinality(names) LOOP
    SELECT owner INTO holder FROM @schema.lock_lease
    WHERE name = names[claim] AND @is_reader_group(owner) FOR NO KEY UPDATE;
    UPDATE @schema.lock_lease SET until = greatest(until, expiry)
    WHERE name = @shares_of(holder) || ':' || owners[claim];
    CONTINUE WHEN NOT FOUND;
    UPDATE @schema.lock_lease SET until = greatest(until, expiry) WHERE name = names[claim];
    RETURN NEXT claim;
  END LOOP;
END $lock$;
