-- Returns the process ids of the open transactions that have called `lock_fence` for the name $1. A prepared
-- transaction has none.
SELECT pid FROM (@fences) AS fence WHERE key = hashtextextended($1, @seed) ORDER BY pid
