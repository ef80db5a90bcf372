-- Returns the format version, the version of the functions, the table's id as `lock_acquire` reports it, and the rest
-- of a pause after data loss in ms.
SELECT version.record, version.ttl, state.token + @table_oid,
  least(state.ttl, extract(epoch FROM state.until - clock_timestamp()) * 1000)::bigint
FROM (SELECT) AS one
LEFT JOIN @schema.lock_lease AS version ON version.name = ''
LEFT JOIN @schema.lock_lease AS state ON state.name = '%table'
