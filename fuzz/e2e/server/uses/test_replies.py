"""Replies are those of a real Redis, version 7 or later."""

import random

import pytest
import redis

from cluster import TIMEOUT, until
from databases import start_redis
from server.uses.random_commands import collection_command, string_command

# Redis returns their elements in no order.
UNORDERED = ["HKEYS", "HVALS", "HGETALL", "SMEMBERS", "SPOP"]
# With one element each, so that there is only one order.
TYPED_COMMANDS = """
SADD s a|SMEMBERS s|SMEMBERS none|SPOP s 1|ZADD z 1.5 a 2 b 3 c 4 d|ZPOPMIN z|BZPOPMIN z 1|BZPOPMIN none z 1
ZRANGE z 0 -1 WITHSCORES|ZSCORE z c|HSET h f v|HGETALL h|HSCAN h 0|MULTI|SMEMBERS h
SADD s a|SMEMBERS s|BZPOPMIN z 1|BZPOPMIN z 1
BLPOP none 1|BLMOVE none none LEFT LEFT 1|EXEC|LPOP none|LPOP none 2
RPOP none 0|XADD t 1-1 a b|XRANGE t - + COUNT 0
XREAD STREAMS t 0|XREAD STREAMS t 9|CLIENT SETNAME ''|CLIENT GETNAME
"""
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
# Bytes of patterns. Names have the same ones. Redis compares higher bytes in another way on each kind of
# processor.
PATTERN_BYTES = "ac09-^]\\[*?"
PATTERNS = 400


@pytest.fixture
def model(cluster):
    return start_redis(cluster)


@pytest.fixture
def ours(healthy):
    healthy.nodes[0].client().flushdb()
    return healthy.nodes[0]


def plain_client(node):
    """A client that does not convert replies."""
    client = node.client()
    client.response_callbacks.clear()
    return client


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


@pytest.mark.parametrize("draw", [string_command, collection_command])
def test_random_commands(ours, model, draw):
    rng = random.Random(7)
    ours = plain_client(ours)
    model = plain_client(model)
    for number in range(3000):
        parts = draw(rng)
        assert comparable(parts, reply(ours, parts)) == comparable(parts, reply(model, parts)), parts
        if number % 50 == 0:
            commands = [draw(rng) for _ in range(4)]
            assert transaction(ours, commands) == transaction(model, commands), commands


def routing(client):
    """For each command what clients of several nodes read in `COMMAND`: flags, and positions of the keys."""
    flags = {b"readonly", b"write", b"pubsub", b"movablekeys"}
    commands = {}
    for name, _, *described in client.execute_command("COMMAND"):
        # Redis 7 describes the keys of commands such as `XINFO` with their subcommands.
        keyed = [
            subcommand[2:] for subcommand in (described[7] if len(described) > 7 else []) if subcommand[3]
        ]
        all_flags, *positions = (keyed or [described])[0][:4]
        commands[name.lower()] = (flags.intersection(all_flags), positions)
    return commands


def test_flags_and_keys_of_each_command(ours, model):
    found = routing(plain_client(ours))
    expected = routing(plain_client(model))
    assert len(found) > 100
    for name in found.keys() & expected:
        assert found[name] == expected[name], name


def encoded_replies(node, protocol):
    """The replies to `TYPED_COMMANDS` as they are sent: redis-py makes lists of sets."""
    commands = TYPED_COMMANDS.strip().replace("\n", "|").replace("|", "\r\n")
    with node.connect() as connection:
        connection.sendall(f"HELLO {protocol}\r\nFLUSHDB\r\nECHO begin\r\n{commands}\r\nQUIT\r\n".encode())
        received = b"".join(iter(lambda: connection.recv(65_536), b""))
    replies = received.partition(b"begin\r\n")[2].decode().split("\r\n")
    # Errors have the same kind, and no more.
    return [line.split()[0] if line.startswith("-") else line for line in replies]


@pytest.mark.parametrize("protocol", [2, 3])
def test_types_of_sets_scores_maps_and_nulls(ours, model, protocol):
    assert encoded_replies(ours, protocol) == encoded_replies(model, protocol)


def takers(node):
    """The command whose wait ends with each push, and its reply."""
    client = node.client()
    waiting = {}
    for command in WAITS:
        waiting[command] = node.send(command)
        until(lambda: client.info()["blocked_clients"] == len(waiting))

    for push in PUSHES:
        client.execute_command(push)
        [command] = until(lambda: [command for command in waiting if waiting[command].can_read()])
        yield command, waiting.pop(command).read_response()
        until(lambda: client.info()["blocked_clients"] == len(waiting))


def test_order_of_waiting_clients(ours, model):
    assert list(takers(ours)) == list(takers(model))


def pattern_cases():
    """Random patterns, most of them with a set, and the names with which they are compared."""
    rng = random.Random(7)
    word = lambda most: "".join(rng.choices(PATTERN_BYTES, k=rng.randint(0, most)))
    patterns = {
        rng.choice([word(5), f"[{word(4)}]{word(1)}", f"{word(1)}[{word(5)}"]) for _ in range(PATTERNS)
    }
    names = {"", "b", "5", *PATTERN_BYTES, *(word(3) for _ in range(60))}
    return sorted(patterns | {"*", "**", "[0-9]", "[9-0]"}), sorted(names)


def matches(node):
    """The names that each pattern selects in `KEYS`, `SCAN`, `PSUBSCRIBE`, and the permissions of a user."""
    patterns, names = pattern_cases()
    client = node.client()
    found = {}
    client.mset(dict.fromkeys(names, "v"))
    for pattern in patterns:
        found["KEYS", pattern] = sorted(client.keys(pattern))
        found["SCAN", pattern] = sorted(client.scan_iter(pattern, 1000))

    for pattern in patterns[1::8] + ["[0-9]"]:
        client.execute_command("ACL SETUSER", "matcher", "reset", "on", "nopass", "+get", f"~{pattern}")
        with node.client(username="matcher", password="any").pipeline(transaction=False) as reads:
            for name in names:
                reads.get(name)
            found["ACL", pattern] = [name for name, read in zip(names, reads.execute(False)) if read == b"v"]

    with client.pubsub() as subscriber:
        subscriber.psubscribe(*patterns)
        assert all(subscriber.get_message(timeout=TIMEOUT)["type"] == "psubscribe" for _ in patterns)
        for _ in range(sum(client.publish(name, "v") for name in names)):
            message = subscriber.get_message(timeout=TIMEOUT)
            found.setdefault(("PSUBSCRIBE", message["pattern"]), []).append(message["channel"])
    return found


def test_random_patterns(ours, model):
    assert matches(ours) == matches(model)
