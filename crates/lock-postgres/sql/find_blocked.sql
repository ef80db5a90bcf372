-- Returns for each claim whether another transaction has locked a row that its renewal needs: the row of its key, or
-- that of a reader's share. Parameters: the names, the owner ids.
SELECT claim.number::integer, EXISTS (
  SELECT FROM @schema.lock_lease AS needed
  WHERE needed.name IN (lease.name, @shares_of(lease.owner) || ':' || claim.owner) AND NOT EXISTS (
    SELECT FROM @schema.lock_lease WHERE name = needed.name FOR NO KEY UPDATE SKIP LOCKED)
), @lazily
FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS claim (name, owner, number)
JOIN @schema.lock_lease AS lease ON lease.name = claim.name
