"""Random Redis commands, some of which are wrong."""

KEYS = ["a", "b", "c", "{a}2"]
VALUES = ["", "0", "1", "-7", "3.5", "text", "9223372036854775807", "x" * 30]
NUMBERS = ["0", "1", "-1", "2", "-3", "100", "text", "01", "-0", "", " 1", "9223372036854775807"]
MILLIS = ["1000000", "2000000", "0", "-1", "text", "9223372036854775807"]
SCRIPTS = [
    "return redis.call('GET', KEYS[1])",
    "return {redis.call('INCRBY', KEYS[1], 2), redis.call('EXISTS', KEYS[1], 'none')}",
    "local r = redis.pcall('INCR', KEYS[1]) if type(r) == 'table' then return"
    " r.err:sub(1, 3) end return 'a number'",
    "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('STRLEN', KEYS[1])",
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL',"
    " KEYS[1]) end return redis.status_reply('KEPT')",
    "return cjson.encode({redis.call('MGET', KEYS[1], 'a')[1] or 'none', #ARGV[1]})",
    "return {1, 2.9, 'three', false, 'five'}",
    "return {('a=1, b=22'):gsub('(%w+)=(%w+)', '%2=%1')}",
    "return {('hello world'):gsub('%w*', 'x')}",
    "return {('  trim me '):match('^%s*(.-)%s*$'), ('x.y'):find('.', 1, true), ('x.y'):find('%.')}",
    "local t = {} for word in ARGV[1]:gmatch('%d') do t[#t + 1] = word end return t",
    "return {(ARGV[1]):gsub('[%-%d]', {['1'] = 'one'}), (ARGV[1]):gsub('', '-', 3)}",
    "return cjson.encode({{}, {1, nil, 3}, {a = '/\\\"\\n'}})",
    "return redis.call('MSETNX', KEYS[1], ARGV[1], 'b', ARGV[1])",
    "local fine, reply = pcall(redis.call, 'INCR', KEYS[1]) return {tostring(fine), type(reply)}",
    "return {tostring(pcall(redis.call, 'APPEND', KEYS[1])),"
    " tostring(pcall(redis.call, 'APPEND', KEYS[1], 1, 2))}",
]


def string_command(rng):
    key = rng.choice(KEYS)
    other = rng.choice(KEYS)
    value = rng.choice(VALUES)
    number = rng.choice(NUMBERS)
    millis = rng.choice(MILLIS)
    options = rng.choice(
        [
            [],
            ["NX"],
            ["XX"],
            ["GET"],
            ["KEEPTTL"],
            ["PX", millis],
            ["EX", "1000"],
            ["NX", "PX", millis],
            ["XX", "GET"],
        ]
    )
    condition = rng.choice([[], ["NX"], ["XX"], ["GT"], ["LT"], ["GT", "XX"]])
    return rng.choice(
        [
            ["SET", key, value, *options],
            ["SET", key, value, *options],
            ["GET", key],
            ["GETSET", key, value],
            ["GETDEL", key],
            ["GETEX", key, *rng.choice([[], ["PERSIST"], ["PX", millis], ["EX"], ["EX", "1000", "PERSIST"]])],
            ["SETNX", key, value],
            ["SETEX", key, rng.choice(["1000", "0", "text"]), value],
            ["PSETEX", key, millis, value],
            ["MSET", key, value, other, number],
            ["MSETNX", key, value, other, number],
            ["MGET", key, other, "none"],
            ["DEL", key, other],
            ["EXISTS", key, other, key],
            ["TOUCH", key, other],
            ["TYPE", key],
            ["STRLEN", key],
            ["APPEND", key, value],
            ["GETRANGE", key, number, rng.choice(NUMBERS)],
            ["INCR", key],
            ["DECR", key],
            ["INCRBY", key, number],
            ["DECRBY", key, number],
            ["PEXPIRE", key, millis, *condition],
            ["EXPIRE", key, rng.choice(["1000", "2000", "text"]), *condition],
            ["PERSIST", key],
            ["TTL", key],
            ["EVAL", rng.choice(SCRIPTS), "1", key, value],
            ["EVAL", rng.choice(SCRIPTS), number, key, value],
            ["ECHO", value],
            [rng.choice(["GET", "INCR", "SET", "EXPIRE", "GETRANGE", "MSET"]), key],
        ]
    )


# Each name stands for one of these words.
COLLECTION_WORDS = {
    "h": ["hash", "hash", "hash2", "list", "none"],
    "l": ["list", "list", "list2", "set", "none"],
    "s": ["set", "set", "set2", "set3", "none"],
    "z": ["sorted", "sorted", "sorted2", "hash", "none"],
    "t": ["stream", "stream", "stream2", "list"],
    "k": ["hash", "list", "set", "sorted", "stream", "text", "none"],
    "m": ["a", "b", "c", "d", "1", "2", "x y"],
    "i": ["0", "1", "2", "-1", "-2", "5", "-100", "text"],
    "n": ["0", "1", "2", "3", "100"],
    "f": ["1", "2", "0.5", "-3.25", "1e3", "inf", "text", "nan"],
    "b": ["-inf", "+inf", "(1", "1", "2", "(0.5", "-3.25", "text"],
    "x": ["-", "+", "[a", "(b", "[c", "text"],
    "r": ["-", "+", "1", "5-1", "(3", "9-0", "text"],
    "o": ["NX", "XX", "GT", "LT", "CH", "INCR"],
    "e": ["LEFT", "RIGHT", "text"],
}
COLLECTION_COMMANDS = """
HSET {h} {m} {n} {m} {m}|HSET {h} {m} {n}|HSET {h} {m} {n} {m}
HSETNX {h} {m} {n}|HMSET {h} {m} {m}|HGET {h} {m}
HMGET {h} {m} {m} {m}|HGETALL {h}|HDEL {h} {m} {m}|HEXISTS {h} {m}
HLEN {h}|HKEYS {h}|HVALS {h}|HSTRLEN {h} {m}
HINCRBY {h} {m} {i}|HINCRBY {h} {m} {i}|HINCRBYFLOAT {h} {m} 0.5|HSCAN {h} 0|HSCAN {h} 0 MATCH [a-c] COUNT 10
LPUSH {l} {m} {m} {m}|RPUSH {l} {m} {m}|LPOP {l}|RPOP {l}|LPOP {l} {i}|RPOP {l} {n}
LLEN {l}|LRANGE {l} {i} {i}|LRANGE {l} 0 -1|LINDEX {l} {i}|LSET {l} {i} {m}|LREM {l} {i} {m}|LTRIM {l} {i} -1
LINSERT {l} BEFORE {m} {m}|LINSERT {l} AFTER {m} {m}|LINSERT {l} {m} {m} {m}|LPOS {l} {m}|RPOPLPUSH {l} {l}
LMOVE {l} {l} {e} {e}|BLPOP {l} {l} 0.01|BRPOP {l} 0.01
BLMOVE {l} {l} {e} LEFT 0.01|BRPOPLPUSH {l} {l} 0.01|BLPOP {l} -1
BZPOPMIN {z} {z} 0.01
SADD {s} {m} {m} {m}|SADD {s} {m}|SREM {s} {m} {m}|SISMEMBER {s} {m}|SCARD {s}|SMEMBERS {s}
SPOP {s} 100|SSCAN {s} 0
ZADD {z} {f} {m} {f} {m}|ZADD {z} {f} {m}|ZADD {z} {o} {f} {m}
ZADD {z} {o} {o} {f} {m}|ZINCRBY {z} {f} {m}|ZREM {z} {m} {m}
ZCARD {z}|ZSCORE {z} {m}|ZRANK {z} {m}|ZCOUNT {z} {b} {b}|ZLEXCOUNT names {x} {x}
ZRANGE {z} {i} {i}|ZRANGE {z} 0 -1 WITHSCORES|ZRANGE {z} {i} {i} REV|ZRANGE {z} {b} {b} BYSCORE LIMIT {i} {i}
ZRANGE {z} {b} {b} BYSCORE REV WITHSCORES|ZRANGE names {x} {x} BYLEX
ZRANGE {z} 0 -1 LIMIT 0 1|ZREVRANGE {z} {i} {i} WITHSCORES
ZRANGEBYSCORE {z} {b} {b} WITHSCORES LIMIT {n} {n}|ZREVRANGEBYSCORE {z} {b} {b}|ZRANGEBYLEX names {x} {x}
ZREMRANGEBYRANK {z} {i} {i}|ZREMRANGEBYSCORE {z} {b} {b}|ZADD names 0 {m} 0 {m}|ZPOPMIN {z}|ZSCAN {z} 0
SET note:{m} {f}
XADD {t} {n}-* {m} {n}|XADD {t} {n}-{n} {m} {n}
XADD {t} NOMKSTREAM MAXLEN = {n} {n}-* {m} {m}|XADD {t} {n} {m}|XLEN {t}
XADD {t} MAXLEN {n} NOMKSTREAM {n}-* {m} {m}|XRANGE {t} {r} {r}|XRANGE {t} - + COUNT {i}
XREVRANGE {t} + -|XREVRANGE {t} {r} {r} COUNT 1|XDEL {t} {n}-0 {n}-1
XTRIM {t} MAXLEN {n}|XTRIM {t} MINID {n}|XTRIM {t} {n}
XREAD COUNT {n} STREAMS {t} {n}|XREAD BLOCK 1 STREAMS {t} $|XREAD STREAMS {t} {n}-{n}
XREAD BLOCK -1 STREAMS {t} 0|XREAD COUNT {n} {t} {n}
TYPE {k}|EXISTS {k} {k}|DEL {k}|EXPIRE {k} 1000|PERSIST {k}|TTL {k}|RENAME {k} {k}|GET {k}|INCR {k}
SET {k} {n} GET|SET text {n}|GETDEL {k}|MGET {k} {k}|STRLEN {k}
SCAN 0 COUNT 1000 TYPE hash|SCAN 0 COUNT 1000 TYPE none
"""
COLLECTION_SCRIPTS = [
    "return {cmsgpack.unpack(cmsgpack.pack(1, 'two', {3, {4}}, false, nil, {key = ARGV[1]}.key))}",
    "return {bit.band(#ARGV[1], 6, 3), bit.bxor(2^40 + 5, -1), bit.ror(1, 1),"
    " bit.tohex(bit.bnot(255)), bit.arshift(-9, 1)}",
    "local packed = struct.pack('>Bc0hi3<!4 dLs', #ARGV[1], ARGV[1], -2, '70000', 0.5, 7, 'x')"
    " return {packed, struct.unpack('>Bc0hi3<!4 dLs', packed)}",
    "return {struct.size('!bihdT'), struct.unpack('bBxHf', struct.pack('bBxHf', -1, 255,"
    " 513, 1.5)), (pcall(struct.unpack, 'd', 'x'))}",
    "return cmsgpack.pack({ARGV[1], 300, -5, true, 1.5, {a = 'b'}})",
    "redis.call('HSET', 'hash', 'a', 1, 'b', ARGV[1]) return redis.call('HMGET', 'hash', 'a', 'b', 'none')",
    "redis.call('ZREMRANGEBYSCORE', 'sorted', '-inf', 1) redis.call('ZADD', 'sorted', 1.5, ARGV[1])"
    " return {redis.call('ZCARD', 'sorted') > 0, redis.call('ZSCORE', 'sorted', ARGV[1])}",
    "redis.call('RPUSH', 'list', ARGV[1], 'b') return {redis.call('LRANGE',"
    " 'list', -2, -1), redis.call('TYPE', 'list')}",
    "return {redis.call('SADD', 'set', ARGV[1]), redis.call('SISMEMBER', 'set', ARGV[1])}",
    "redis.call('SET', 'note:' .. ARGV[1], 1) return #redis.call('KEYS',"
    " 'note:*') + #redis.call('KEYS', '*t*')",
    "for _, key in ipairs(redis.call('SCAN', 0, 'MATCH', 'note:*', 'COUNT',"
    " 1000)[2]) do redis.call('DEL', key) end"
    " return redis.call('KEYS', 'note:*')",
]


def fill(rng, templates, words):
    template = rng.choice(templates.strip().replace("\n", "|").split("|"))
    return [
        part.format(**{name: rng.choice(choices) for name, choices in words.items()})
        for part in template.split()
    ]


def collection_command(rng):
    if rng.random() < 0.02:
        return ["EVAL", rng.choice(COLLECTION_SCRIPTS), "0", rng.choice(COLLECTION_WORDS["m"])]
    return fill(rng, COLLECTION_COMMANDS, COLLECTION_WORDS)
