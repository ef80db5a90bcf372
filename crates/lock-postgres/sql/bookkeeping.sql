-- Returns the format version, the version of the functions, and what decides whether to start a recovery pause.
--
-- Neon turns `fsync` off, because its storage makes commits durable.
SELECT version.record AS format, version.ttl AS functions, @table_oid AS table_oid,
  state.token + @table_oid AS table_id,
  server.token AS id, server.told AS text, server.ttl AS pause_ms, server.until AS paused_until,
  clock_timestamp() AS now, @lineage AS lineage,
  current_setting('fsync')::boolean OR current_setting('neon.timeline_id', true) IS NOT NULL AS is_durable,
  @server_start
FROM (SELECT) AS one
LEFT JOIN @schema.lock_lease AS version ON version.name = ''
LEFT JOIN @schema.lock_lease AS state ON state.name = '%table'
LEFT JOIN @schema.lock_lease AS server ON server.name = '%server'
