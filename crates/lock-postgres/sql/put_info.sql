-- Stores client info for operators. The sweep deletes the row some minutes after it has expired.
-- Parameters: the name, the text, its TTL in ms.
INSERT INTO @schema.lock_lease AS lease (name, token, until, told)
VALUES ($1, 0, clock_timestamp() + $3 * interval '1 ms', $2)
ON CONFLICT (name) DO UPDATE SET until = excluded.until, told = excluded.told
RETURNING @lazily
