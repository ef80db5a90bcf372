-- For each stem in $1, returns how many lockers are waiting in the queue of that semaphore.
SELECT stem, (
  SELECT count(DISTINCT waiters) FROM @schema.lock_lease AS ticket
  WHERE @is_live_ticket(ticket, queue) AND told IS NULL)
FROM (SELECT stem, @queue_of(stem) AS queue FROM unnest($1) AS stem) AS semaphore
