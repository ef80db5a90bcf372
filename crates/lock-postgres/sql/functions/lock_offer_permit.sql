-- Offers an index to the first ticket that can use it, and returns whether there is one. The waiter `caller` is not
-- notified.
CREATE OR REPLACE FUNCTION @schema.lock_offer_permit(queue text, permit integer, caller text)
RETURNS boolean LANGUAGE plpgsql
@index_scans AS $lock$
DECLARE
  chosen text;
  waiter text[];
BEGIN
  UPDATE @schema.lock_lease SET told = permit WHERE name = (
    SELECT name FROM @schema.lock_lease AS ticket
    WHERE @is_live_ticket(ticket, queue) AND told IS NULL AND ttl > permit
    ORDER BY token LIMIT 1)
  RETURNING name, waiters INTO chosen, waiter;
  IF waiter[1] <> '' AND waiter[2] <> caller THEN
    PERFORM pg_notify(waiter[1], concat_ws(' ', waiter[2], right(chosen, 32), permit));
  END IF;
  RETURN chosen IS NOT NULL;
END $lock$;
