"""Compares replies with those of a real Redis, on random commands."""

import random
import re
import shutil
import socket
import subprocess
import time

import redis


from claims import despite_stalls, equal, until
from cluster import HOST, TIMEOUT, Cluster, free_ports

COMMANDS = 3_000
# Earlier versions do not know all options.
OLDEST = 7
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


def command(rng):
    """A random command, which may be wrong."""
    key, other, value = rng.choice(KEYS), rng.choice(KEYS), rng.choice(VALUES)
    number, millis = rng.choice(NUMBERS), rng.choice(MILLIS)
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
# Redis returns their elements in no order.
UNORDERED = ["HKEYS", "HVALS", "HGETALL", "SMEMBERS", "SPOP"]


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


# With one element each, so that there is only one order.
TYPED_COMMANDS = """
SADD s a|SMEMBERS s|SMEMBERS none|SPOP s 1|ZADD z 1.5 a 2 b 3 c 4 d|ZPOPMIN z|BZPOPMIN z 1|BZPOPMIN none z 1
ZRANGE z 0 -1 WITHSCORES|ZSCORE z c|HSET h f v|HGETALL h|HSCAN h 0|MULTI|SMEMBERS h
SADD s a|SMEMBERS s|BZPOPMIN z 1|BZPOPMIN z 1
BLPOP none 1|BLMOVE none none LEFT LEFT 1|EXEC|LPOP none|LPOP none 2
RPOP none 0|XADD t 1-1 a b|XRANGE t - + COUNT 0
XREAD STREAMS t 0|XREAD STREAMS t 9|CLIENT SETNAME ''|CLIENT GETNAME
"""


def encoded_replies(port, protocol):
    """The replies to `TYPED_COMMANDS` as they are sent: redis-py makes lists of sets."""
    commands = TYPED_COMMANDS.strip().replace("\n", "|").replace("|", "\r\n")
    with socket.create_connection((HOST, port), TIMEOUT) as connection:
        connection.sendall(f"HELLO {protocol}\r\nFLUSHDB\r\nECHO begin\r\n{commands}\r\nQUIT\r\n".encode())
        received = b"".join(iter(lambda: connection.recv(65_536), b""))
    replies = received.partition(b"begin\r\n")[2].decode().split("\r\n")
    # Errors have the same kind, and no more.
    return [line.split()[0] if line.startswith("-") else line for line in replies]


# Commands that wait, in this order, and then pushes, each of which ends the wait of one client.
WAITS = [
    "BLPOP l1 l2 0",
    "BRPOP l2 0",
    "BLMOVE l2 l3 LEFT LEFT 0",
    "BZPOPMIN l1 z 0",
    "BRPOP l2 l1 0",
    "BLPOP l2 0",
]
PUSHES = ["RPUSH l2 a", "RPUSH l2 b", "ZADD z 1 c", "RPUSH l2 d", "RPUSH l1 e", "RPUSH l2 f"]


def takers(port):
    """The clients whose wait ends with each push, and their replies."""
    clients = [
        redis.Redis(HOST, port, socket_timeout=TIMEOUT).connection_pool.get_connection() for _ in WAITS
    ]
    pushing, order = redis.Redis(HOST, port), []
    pushing.delete("l1", "l2", "l3", "z")
    try:
        for client, command in zip(clients, WAITS, strict=True):
            client.send_command(*command.split())
            time.sleep(0.2)
        for push in PUSHES:
            pushing.execute_command(*push.split())
            until("a wait ends", lambda: any(client.can_read(0) for client in clients), TIMEOUT)
            # Others have looked, too.
            time.sleep(0.2)
            order.append(
                [
                    (number, client.read_response())
                    for number, client in enumerate(clients)
                    if client.can_read(0)
                ]
            )
    finally:
        for client in clients:
            client.disconnect()
    return order


# Bytes of patterns. Names have the same ones. Redis compares higher bytes in another way on each kind of
# processor.
PATTERN_BYTES = "ac09-^]\\[*?"
PATTERNS = 400


def pattern_cases():
    """Random patterns, most of them with a set, and the names with which they are compared."""
    rng = random.Random(7)
    word = lambda most: "".join(rng.choices(PATTERN_BYTES, k=rng.randint(0, most)))
    patterns = {
        rng.choice([word(5), f"[{word(4)}]{word(1)}", f"{word(1)}[{word(5)}"]) for _ in range(PATTERNS)
    }
    names = {"", "b", "5", *PATTERN_BYTES, *(word(3) for _ in range(60))}
    return sorted(patterns | {"*", "**", "[0-9]", "[9-0]"}), sorted(names)


def matches(port):
    """The names that each pattern selects in `KEYS`, `SCAN`, `PSUBSCRIBE`, and the permissions of a user."""
    (patterns, names), client, found = pattern_cases(), redis.Redis(HOST, port, socket_timeout=TIMEOUT), {}
    client.mset(dict.fromkeys(names, "v"))
    for pattern in patterns:
        found["KEYS", pattern] = sorted(client.keys(pattern))
        found["SCAN", pattern] = sorted(client.scan_iter(pattern, 1000))
    for pattern in patterns[1::8] + ["[0-9]"]:
        client.execute_command("ACL SETUSER", "matcher", "reset", "on", "nopass", "+get", f"~{pattern}")
        with redis.Redis(HOST, port, username="matcher", password="any").pipeline(transaction=False) as reads:
            for name in names:
                reads.get(name)
            found["ACL", pattern] = [name for name, read in zip(names, reads.execute(False)) if read == b"v"]
    with client.pubsub() as subscriber:
        subscriber.psubscribe(*patterns)
        assert all(subscriber.get_message(timeout=TIMEOUT)["type"] == "psubscribe" for _ in patterns)
        for _ in range(sum(client.publish(name, "v") for name in names)):
            message = subscriber.get_message(timeout=TIMEOUT)
            found.setdefault(("PSUBSCRIBE", message["pattern"]), []).append(message["channel"])
    client.flushdb()
    return found


def comparable(parts, reply):
    """The reply without what may differ: times, and the order of some elements."""
    if parts[0] == "TTL" and isinstance(reply, int):
        return reply // 60
    if parts[0] in UNORDERED and isinstance(reply, (list, set)):
        return sorted(map(repr, reply))
    if "SCAN" in parts[0] and isinstance(reply, list):
        elements = reply[1]
        pairs = zip(elements[::2], elements[1::2]) if parts[0] in ("HSCAN", "ZSCAN") else elements
        return [reply[0], sorted(map(repr, pairs))]
    return reply


def compare(claims, what, command, model, ours, version):
    with claims.claim(f"{COMMANDS} random commands on {what} get the replies of Redis") as note:
        rng = random.Random(7)
        for number in range(COMMANDS):
            parts = command(rng)
            expected, got = (comparable(parts, reply(client, parts)) for client in (model, ours))
            assert got == expected, f"command {number}, {parts}: {got!r} instead of {expected!r}"
            if number % 50 == 0:
                commands = [command(rng) for _ in range(4)]
                expected, got = (transaction(client, commands) for client in (model, ours))
                assert got == expected, f"after command {number}, {commands}: {got!r} instead of {expected!r}"
        note(version.split(" sha")[0])


def kind(error):
    """Errors have the same kind, and no more: the texts explain what quorate does."""
    return f"error {type(error).__name__}"


def reply(client, parts):
    """The reply, with the kind of an error instead of its text."""
    try:
        return client.execute_command(*parts)
    except redis.exceptions.ResponseError as error:
        return kind(error)


def transaction(client, commands):
    """The replies to the commands of a transaction, when they are queued and executed."""
    client.execute_command("MULTI")
    queued, executed = [reply(client, parts) for parts in commands], reply(client, ["EXEC"])
    if isinstance(executed, list):
        replies = [kind(each) if isinstance(each, Exception) else each for each in executed]
        executed = [comparable(parts, each) for parts, each in zip(commands, replies, strict=True)]
    return queued, executed


def routing(client):
    """For each command what clients of several nodes read in `COMMAND`: flags, and positions of the keys."""
    flags, commands = {b"readonly", b"write", b"pubsub", b"movablekeys"}, {}
    for name, _, *described in client.execute_command("COMMAND"):
        # Redis 7 describes the keys of commands such as `XINFO` with their subcommands.
        keyed = [
            subcommand[2:] for subcommand in (described[7] if len(described) > 7 else []) if subcommand[3]
        ]
        all_flags, *positions = (keyed or [described])[0][:4]
        commands[name.lower()] = (flags.intersection(all_flags), positions)
    return commands


def replies(claims, binary, directory):
    server = shutil.which("redis-server")
    version = server and subprocess.run([server, "--version"], capture_output=True, text=True).stdout
    if not version or int(re.search(r"v=(\d+)", version)[1]) < OLDEST:
        claims.skip("the comparison of replies", f"Redis {OLDEST} or later is not installed")
        return
    (port,) = free_ports(1)
    options = ["--port", str(port), "--bind", HOST, "--save", "", "--dir", str(directory)]
    process = subprocess.Popen([server, *options], stdout=subprocess.DEVNULL)
    try:
        with Cluster(binary, directory / "nodes") as cluster:
            cluster.leader()
            model, ours = redis.Redis(HOST, port), cluster.nodes[0].client()
            # Plain replies, without what redis-py makes of them.
            for client in (model, ours):
                client.response_callbacks.clear()
            until("Redis runs", lambda: model.ping(), TIMEOUT)
            with claims.claim("COMMAND describes flags and keys of each command as Redis does"):
                expected, got = routing(model), routing(ours)
                different = {
                    name: (got[name], expected[name])
                    for name in got.keys() & expected
                    if got[name] != expected[name]
                }
                assert len(got) > 100 and not different, different
            with claims.claim("sets, scores, maps and nulls have the types of Redis in both protocols"):
                for protocol in (2, 3):
                    expected, got = (
                        encoded_replies(each, protocol) for each in (port, cluster.nodes[0].port)
                    )
                    assert got == expected, f"{got} instead of {expected}"
            with claims.claim("clients that wait get elements in the order of Redis"):
                despite_stalls(lambda: equal(takers(cluster.nodes[0].port), takers(port)))
                for client in (model, ours):
                    client.flushdb()
            with claims.claim("random patterns match the keys and channels that they match in Redis") as note:
                expected, got = (matches(each) for each in (port, cluster.nodes[0].port))
                different = {
                    case: (got.get(case), expected.get(case))
                    for case in got | expected
                    if got.get(case) != expected.get(case)
                }
                assert not different, f"{len(different)} differ, such as {next(iter(different.items()))}"
                note(f"{len(expected)} cases")
            compare(claims, "strings", command, model, ours, version)
            for client in (model, ours):
                client.flushdb()
            compare(claims, "collections", collection_command, model, ours, version)
    finally:
        process.terminate()
        process.wait(TIMEOUT)
