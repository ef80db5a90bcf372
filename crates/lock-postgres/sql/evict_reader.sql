-- Evicts one reader by giving its share a placeholder owner, and stores a description of the eviction for a month. The
-- reader can't renew that share, which keeps writers out until it expires or is released. Like every change of a share,
-- this first locks and updates the row of the key.
--
-- Parameters: the name, the group's owner id, the reader id, the description.
WITH lease AS (
  UPDATE @schema.lock_lease SET until = until WHERE name = $1 AND substr(owner, 13) = substr($2, 13) RETURNING name
), removed AS (
  DELETE FROM @schema.lock_lease AS share
  WHERE EXISTS (SELECT FROM lease) AND @is_share_of(share, $2) AND right(share.name, 20) = $3
  RETURNING share.token, share.until
), placeholder AS (
  -- A delayed acquire can add a second share for a reader that was evicted before.
  INSERT INTO @schema.lock_lease (name, token, until)
  SELECT @shares_of($2) || ':000000000000' || $3, min(token), max(until) FROM removed HAVING count(*) > 0
  RETURNING name
)
INSERT INTO @schema.lock_lease AS eviction (name, token, until, told)
SELECT '%evicted:' || $1, 0, clock_timestamp() + interval '30 days', $4 FROM placeholder
ON CONFLICT (name) DO UPDATE SET until = excluded.until, told = excluded.told
RETURNING @durably
