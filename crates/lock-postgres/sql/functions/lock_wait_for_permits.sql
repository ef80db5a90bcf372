-- Stores the tickets of one waiter, and returns their offers. Each ticket has a state (`waiting`, `trying` or `done`)
-- and the index that it last tried, or an empty text. This also finds the permits that became free without a release.
CREATE OR REPLACE FUNCTION @schema.lock_wait_for_permits(
  stem text, permits integer, waiter text[], ids text[], states text[], tried text[]
) RETURNS TABLE (id text, permit integer) LANGUAGE plpgsql
@index_scans AS $lock$
DECLARE
  lazily text := @lazily;
  queue text := @queue_of(stem);
  old_offer text;
  offer text;
  expires_in interval;
  has_unused_offer boolean := false;
  waiting integer;
  free integer[];
BEGIN
  PERFORM pg_advisory_xact_lock(hashtextextended(queue, @seed));
  FOR i IN 1..cardinality(ids) LOOP
    SELECT told, until - clock_timestamp() INTO old_offer, expires_in FROM @schema.lock_lease
    WHERE name = queue || ':' || ids[i];
    -- A ticket that has expired keeps its position, but not its offer.
    offer := CASE WHEN expires_in > '0' THEN old_offer END;
    IF states[i] = 'done' THEN
      has_unused_offer := has_unused_offer OR (offer NOT IN ('', tried[i])) IS true;
      DELETE FROM @schema.lock_lease WHERE name = queue || ':' || ids[i];
      CONTINUE;
    ELSIF states[i] = 'trying' THEN
      offer := coalesce(offer, tried[i]);
    ELSIF offer IN ('', tried[i]) THEN
      has_unused_offer := true;
      offer := NULL;
    END IF;
    IF offer IS DISTINCT FROM old_offer OR (expires_in BETWEEN '2.5 s' AND '3 s') IS NOT true THEN
      INSERT INTO @schema.lock_lease (name, token, until, ttl, waiters, told)
      VALUES (queue || ':' || ids[i], date_part('epoch', clock_timestamp()) * 1000000,
        clock_timestamp() + interval '3 s', permits, waiter, offer)
      ON CONFLICT (name) DO UPDATE SET until = excluded.until, told = excluded.told;
    END IF;
  END LOOP;
  IF has_unused_offer THEN
    DELETE FROM @schema.lock_lease WHERE name = queue;
  END IF;
  -- This keeps the cost of a poll independent of the length of the queue.
  IF NOT EXISTS (SELECT FROM @schema.lock_lease WHERE name = queue AND ttl >= permits
    AND until - clock_timestamp() BETWEEN '0' AND '1 s')
  THEN
    SELECT count(*) INTO waiting FROM @schema.lock_lease AS ticket
    WHERE @is_live_ticket(ticket, queue) AND told IS NULL AND ttl >= permits;
  END IF;
  IF waiting > 0 THEN
    free := @schema.lock_find_permits(stem, permits, waiting, true);
    PERFORM @schema.lock_offer_permit(queue, candidate, waiter[2]) FROM unnest(free) AS candidate;
    IF cardinality(free) < waiting THEN
      INSERT INTO @schema.lock_lease (name, token, until, ttl)
      VALUES (queue, 0, clock_timestamp() + interval '1 s', permits)
      ON CONFLICT (name) DO UPDATE SET until = excluded.until, ttl = excluded.ttl;
    END IF;
  END IF;
  RETURN QUERY SELECT right(name, 32), told::integer FROM @schema.lock_lease
  WHERE name = ANY (ARRAY (SELECT queue || ':' || own FROM unnest(ids) AS own)) AND told <> '';
END $lock$;
