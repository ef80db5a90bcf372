-- Removes the shares of readers, and returns the numbers of those that still held the key. The last reader frees the
-- key, even if the group was evicted.
CREATE OR REPLACE FUNCTION @schema.lock_release_shared(names text[], owners text[])
RETURNS SETOF integer LANGUAGE plpgsql
@index_scans AS $lock$
DECLARE
  -- How many other readers a release examines.
  sampled_shares CONSTANT integer := 8;
  lazily text := @lazily;
  holder text;
  has_waiters boolean;
  group_expiry timestamptz;
  sampled integer;
  last_sampled text;
  sampled_expiry timestamptz;
BEGIN
  FOR claim IN 1..cardinality(names) LOOP
    PERFORM pg_advisory_xact_lock(hashtextextended('%readers:' || names[claim], @seed));
    SELECT owner, until, waiters <> '{}' INTO holder, group_expiry, has_waiters FROM @schema.lock_lease
    WHERE name = names[claim] AND strpos(owner, ':') > 0 FOR NO KEY UPDATE;
    DELETE FROM @schema.lock_lease WHERE name = @shares_of(holder) || ':' || owners[claim];
    CONTINUE WHEN NOT FOUND;
    SELECT count(*), max(name), max(until) INTO sampled, last_sampled, sampled_expiry FROM (
      SELECT name, until FROM @schema.lock_lease AS share
      WHERE @is_share_of(share, holder) AND until > clock_timestamp()
      ORDER BY name LIMIT sampled_shares
    ) AS sample;
    IF sampled < sampled_shares THEN
      group_expiry := sampled_expiry;
    ELSE
      -- A large group keeps its lease. Delete the expired shares that the next release would have to skip again.
      DELETE FROM @schema.lock_lease
      WHERE name > @shares_of(holder) || ':' AND name < last_sampled AND until < clock_timestamp();
    END IF;
    IF group_expiry IS NOT NULL THEN
      UPDATE @schema.lock_lease SET until = group_expiry WHERE name = names[claim];
    ELSIF has_waiters THEN
      PERFORM @schema.lock_release(ARRAY[names[claim]], ARRAY[holder]);
    ELSE
      UPDATE @schema.lock_lease SET owner = NULL, until = clock_timestamp(), told = NULL WHERE name = names[claim];
    END IF;
    IF @is_reader_group(holder) THEN
      RETURN NEXT claim;
    END IF;
  END LOOP;
END $lock$;
