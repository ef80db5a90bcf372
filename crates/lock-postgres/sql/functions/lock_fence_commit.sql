-- The deferred trigger of `lock_fence_call`. A COMMIT is a statement with a timestamp of its own, but the implicit
-- commit of autocommit mode is not. This also rejects every row that `lock_fence` didn't insert.
--
-- A query that does more than call `lock_fence` may contain the writes that it protects. The pattern allows comments, a
-- schema, strings and parentheses in the arguments, a cast and an alias.
CREATE OR REPLACE FUNCTION @schema.lock_fence_commit() RETURNS trigger LANGUAGE plpgsql AS $lock$
DECLARE
  last_call text COLLATE "C" := coalesce(current_setting('lock.fence_call', true), '');
BEGIN
  IF last_call = '' OR starts_with(last_call, @statement_id) THEN
    IF last_call ~* $pattern$(?x) ^$ | ^[^|]*\|
      (\s | --[^\n]*\n | /\*([^*] | \*+[^*/])*\*+/)* select \s+ ([*\w]+ \s+ from \s+)? ([^\s(,]+\.)? "?lock_fence"? \s*
      \( ([^()'] | '[^']*' | \(([^()] | \([^()]*\))*\))* \) [\w\s":]*
      (\s | ; | --[^\n]* | /\*([^*] | \*+[^*/])*\*+/)* $ $pattern$
    THEN
      RAISE EXCEPTION 'lock_fence was called outside a transaction, where it protects nothing'
      USING ERRCODE = 'no_active_sql_transaction',
        HINT = 'Begin a transaction, and run lock_fence and your writes in it. Do not call it on a connection pool.';
    END IF;
  END IF;
  RETURN NULL;
END $lock$;
