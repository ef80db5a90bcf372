-- For each group in $1 that has readers, returns their number, and the start time and identity of the oldest.
SELECT holder, oldest.readers, oldest.token,
  (SELECT info.told FROM public.lock_lease AS info WHERE info.name = '%card:' || left(right(oldest.name, 32), 12))
FROM unnest($1) AS holder, LATERAL (
  SELECT name, token, count(*) OVER () AS readers FROM public.lock_lease
  WHERE name > shares_of(holder) || ':' AND name < shares_of(holder) || ';' AND until > clock_timestamp()
  ORDER BY token LIMIT 1
) AS oldest
