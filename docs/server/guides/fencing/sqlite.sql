-- The highest fencing token that each resource has seen.
CREATE TABLE fence (resource TEXT PRIMARY KEY, token INTEGER NOT NULL) WITHOUT ROWID;

CREATE TRIGGER fence_rejects_stale_tokens BEFORE UPDATE ON fence WHEN new.token < old.token
BEGIN
    SELECT RAISE(ROLLBACK, 'stale fencing token');
END;

-- Begin each transaction that writes with these statements. They fail if a later holder of the lock has written. Then do not
-- proceed: the transaction has ended, and the next statement would write without it. The sqlite3 program needs -bail for this.
--
--     BEGIN IMMEDIATE;
--     INSERT INTO fence VALUES ('report', 33) ON CONFLICT DO UPDATE SET token = excluded.token;
