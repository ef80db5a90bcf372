-- Keeps a text for people. Old rows are deleted some minutes after their end. Parameters: the name, the text, for how many
-- ms.
INSERT INTO public.lock_lease AS lease (name, token, until, told)
VALUES ($1, 0, clock_timestamp() + $3 * interval '1 ms', $2)
ON CONFLICT (name) DO UPDATE SET until = excluded.until, told = excluded.told
RETURNING lazily()
