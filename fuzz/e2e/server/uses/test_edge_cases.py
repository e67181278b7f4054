"""Rare forms of scripts and options have the replies of Redis 7.0, and leave the same data."""

import pytest
import redis

from databases import start_redis

JSON_TEXTS = [
    b'["\xff\x80", "a\tb", "\\u00e9\\ud83d\\ude00\\u0000\\/\\b\\f\\n\\r\\t\\\\\\""]',
    b" [ 01 , +1 , 1. , -.5 , 0x1F , 1E3 , true , false , null , { } , [ ] ] ",
    b"[" * 1000 + b"1" + b"]" * 1000,
    b'{"a":' * 1000 + b"1" + b"}" * 1000,
    b"[" * 1001 + b"]" * 1001,
    *rb"""[1,] {"a":1,} {"a"} {1:2} [1 "a "\x" "\u12" "\u+123" "\ud83d" "\ude00" "\ud83d\u0041" """.split(),
    *b".5 - 1e tru nulll [1]] 1,2".split(),
    b"",
]
NUMBERS = "0.1 1/3 0.1+0.2 -2.5e-5 1e-4 1234567.123456789 99999999999999 1e17 2^63 1e300 5e-324".split()
SCRIPTS = [
    *(f"return tostring(cjson.decode('[{word}]')[1])" for word in ["NaN", "Infinity", "-Infinity", "1e999"]),
    *(f"return cjson.encode({{{number}, {{[{number}] = 1, [0] = nil}}}})" for number in NUMBERS[:6]),
    *(f"redis.call('SET', 'k', {number}) return redis.call('GET', 'k')" for number in [*NUMBERS, "1/0"]),
    *(f"return cjson.encode({number})" for number in NUMBERS),
    *(f"return {{redis.error_reply({text}).err}}" for text in ["'busy'", "'-busy'", "'BUSY now'", "''", "7"]),
    "return {redis.REDIS_VERSION:sub(1, 4), math.floor(redis.REDIS_VERSION_NUM / 256)}",
    "return {bit.bswap(0x12345680), bit.bswap(-2), bit.tobit(1.5), bit.tobit(2.5), bit.bor(0, -1.7)}",
    *(
        f"return {{cmsgpack.{call}}}".replace("TEXT", "cmsgpack.pack(1, 'two', {3})")
        for call in [
            *(f"unpack_one(TEXT{offset})" for offset in ["", ", 1", ", 5", ", 7", ", 8", ", -1"]),
            *(f"unpack_limit(TEXT, {rest})" for rest in ["2", "9", "1, 1", "0", "0, 1", "-1"]),
        ]
    ),
    "local t = {} for n = 1, 7000 do t[n] = n end return redis.call('RPUSH', 'list', unpack(t))",
    "return {redis.call('INCR', 'n'), redis.call('INFO'):match('redis_mode:%a+'), redis.call('INCR', 'n')}",
    r"return redis.status_reply('one\ntwo')",
    "return redis.call('SET', 'k', 'v', 'EX', 100, 'EX', 200) and redis.call('TTL', 'k')",
]
OPTIONS = """
SET k v EX 100 ex 200|TTL k|SET k v EX text EX 300|TTL k|SET k v EX 100 PX 200|SET k w KEEPTTL KEEPTTL XX XX
TTL k|SET k v NX NX|SET k v NX XX|GETEX k EX 100 EX 400|TTL k|GETEX k EX 100 EX|GETEX k EX 100 PX 100
GETEX k PERSIST PERSIST|TTL k|SCAN 0 COUNT 1 COUNT 2 COUNT 3 COUNT 1000|ZADD z NX NX CH CH 1 a 2 b
ZRANGE z 0 9 BYSCORE LIMIT 0 1 LIMIT 1 1 WITHSCORES WITHSCORES|EXPIRE k 100 NX NX
"""
# Redis deletes whole blocks of 100 entries. Each of these commands ends at such a boundary.
TRIMS = """
XTRIM s MAXLEN ~ 0 LIMIT 100|XTRIM s MINID ~ 9999 LIMIT 200|XTRIM s LIMIT 1 LIMIT 100 MAXLEN ~ 0
XTRIM s MAXLEN ~ 500 LIMIT 900|XTRIM s MAXLEN 0 LIMIT 100|XTRIM s MAXLEN ~ 0 LIMIT -1|XTRIM s LIMIT 0
XTRIM s MAXLEN ~ 0 LIMIT x|XTRIM s MAXLEN ~ x LIMIT 1|XTRIM s MAXLEN ~ 0 MINID ~ 0|XTRIM s MAXLEN ~ ~ 0
XADD s MAXLEN ~ 0 LIMIT 100 2000 f v|XADD s MINID ~ 9999 LIMIT 100 NOMKSTREAM 2001 f v
XADD s MAXLEN ~ 0 LIMIT 100 1 f v|XADD none NOMKSTREAM MAXLEN ~ 0 LIMIT 1 1 f v|XTRIM none MAXLEN ~ 0 LIMIT 1
XTRIM s MAXLEN ~ 0 LIMIT 0
"""


@pytest.fixture
def clients(cluster, healthy):
    """Clients of quorate and of Redis, which do not convert replies."""
    clients = [node.client(db=3) for node in (healthy.nodes[0], start_redis(cluster))]
    for client in clients:
        client.flushdb()
        client.response_callbacks.clear()
    return clients


def reply(client, command):
    try:
        return client.execute_command(*command)
    except redis.ResponseError:
        return "an error"


def compare(clients, *command):
    ours, model = (reply(client, command) for client in clients)
    assert ours == model, str(command)[:200]


def commands(text):
    return [command.split() for command in text.strip().replace("\n", "|").split("|")]


def test_json_is_decoded_and_encoded_again(clients):
    for text in JSON_TEXTS:
        compare(clients, "EVAL", "return cjson.encode(cjson.decode(ARGV[1]))", 0, text)


def test_scripts(clients):
    for script in SCRIPTS:
        compare(clients, "EVAL", script, 0)


def test_error_keeps_all_its_lines(clients):
    for client in clients:
        with pytest.raises(redis.ResponseError, match="^MINE one two$"):
            client.eval(r"return redis.error_reply('MINE one\ntwo\n')", 0)


def test_repeated_options(clients):
    for command in commands(OPTIONS):
        compare(clients, *command)


@pytest.mark.parametrize("prefix", [[], ["EVAL", "return redis.call(unpack(ARGV))", 0]])
def test_trimming_deletes_no_more_than_its_limit(clients, prefix):
    compare(clients, "EVAL", "for id = 1, 1000 do redis.call('XADD', 's', id, 'f', 'v') end", 0)
    for command in commands(TRIMS):
        compare(clients, *prefix, *command)
        compare(clients, "XRANGE", "s", "-", "+", "COUNT", 1)


def test_limit_holds_for_a_stream_that_exceeds_a_reply(clients):
    ours, _ = clients
    for _ in range(5):
        ours.xadd("s", {"f": "v" * 400_000})
    assert ours.xtrim("s", minid=2**60, limit=4) == 4
