-- The highest fencing token that each resource has seen.
CREATE TABLE fence (resource text PRIMARY KEY, token bigint NOT NULL);

-- Call it first in each transaction that writes: SELECT fence('report', 33);
-- It fails if a later holder of the lock has written.
CREATE FUNCTION fence(resource text, token bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO fence AS seen VALUES (fence.resource, fence.token)
        ON CONFLICT ON CONSTRAINT fence_pkey DO UPDATE SET token = excluded.token
        WHERE seen.token <= excluded.token;
    IF NOT FOUND THEN
        RAISE 'stale fencing token % for %', token, resource USING ERRCODE = 'FENCE';
    END IF;
END $$;
