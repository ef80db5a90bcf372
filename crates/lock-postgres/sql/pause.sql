-- Stops all grants until `@pause_ms` ms after the table lost its data. The loss happened before the row `%table` was
-- created, so the pause counts from then, and a client that detects the loss much later does not pause the others
-- again. A row that was restored from a dump has another table's OID in `told`; in that case the pause starts now.
UPDATE @schema.lock_lease SET
  token = CASE WHEN told = @table_oid::text THEN token ELSE date_part('epoch', clock_timestamp()) * 1000000 END,
  until = CASE WHEN told = @table_oid::text THEN until + greatest(@pause_ms - ttl, 0) * interval '1 ms'
    ELSE clock_timestamp() + @pause_ms * interval '1 ms' END,
  ttl = CASE WHEN told = @table_oid::text THEN greatest(ttl, @pause_ms) ELSE @pause_ms END,
  told = @table_oid
WHERE name = '%table'
RETURNING @durably
