-- Sets a key, unless a later holder of the lock has set it:
--
--     EVAL (this script) 2 report:text report:token 33 text
--
-- The second key contains the highest fencing token that the first one has seen.
local highest = tonumber(redis.call('GET', KEYS[2]) or 0)
if tonumber(ARGV[1]) < highest then
    return redis.error_reply('STALE fencing token ' .. ARGV[1] .. ', highest is ' .. highest)
end
redis.call('SET', KEYS[2], ARGV[1])
return redis.call('SET', KEYS[1], ARGV[2])
