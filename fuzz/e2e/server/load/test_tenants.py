"""An honest tenant beside a hostile one with 100 connections.

Each request of the honest tenant has to succeed. Its rate and its latency are only reported.
"""

import contextlib
import itertools
import multiprocessing
import selectors
import time

import pytest
from redis import ResponseError

from cluster import repeating
from server.actions import leadership, open_session

CONNECTIONS = 100
SECONDS = 4
RULES = "on >secret ~*{0}* &* +@all -@admin"
PATTERN = "*[" + "a" * 240 + "]"
LOGIN = "AUTH evil secret"


def encode(*requests):
    parts = ([word.encode() for word in request.split()] for request in requests)
    return b"".join(
        b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
        for words in parts
    )


def each(template, count, start=0):
    return [template.replace("#", str(number)) for number in range(start, start + count)]


def words(template, count, start=0):
    return " ".join(each(template, count, start))


def fill(command, template, thousands):
    return [f"{command} {words(template, 1000, 1000 * number)}" for number in range(thousands)]


def multi(requests):
    return ["MULTI", *requests, "EXEC"]


def repeats(*requests, first=(LOGIN,)):
    """A connection that sends some requests once, and then others without an end."""
    return encode(*first), encode(*requests)


def listens(patterns):
    return repeats(first=[LOGIN, *(f"PSUBSCRIBE {pattern}" for pattern in patterns)])


LONG_LIST = fill("RPUSH evil", "x", 900)
# By name: the requests that prepare an attack, and the kinds of its connections. The server may refuse any of
# them.
ATTACKS = {
    "pings": lambda: ([], [repeats("PING"), repeats("COMMAND"), repeats("INFO"), repeats("CLUSTER SLOTS")]),
    "guests": lambda: ([], [repeats("PING", "HELLO 3", first=[])]),
    "logins": lambda: ([], [repeats(LOGIN, "RESET")]),
    "guesses": lambda: ([], [repeats(*each(f"AUTH {user} #", 100), first=[]) for user in ("good", "absent")]),
    "reads": lambda: (
        [f"SET evil {'v' * 500_000}"],
        [repeats("GET evil"), repeats(f"MGET {words('evil#', 4000)}"), repeats("GET evil0")],
    ),
    "writes": lambda: ([], [repeats(*each("SET evil# v", 1000))]),
    "values": lambda: ([], [repeats(*each(f"SET evil# {'v' * 500_000}", 4))]),
    "transactions": lambda: (
        [],
        [repeats(*multi(each("INCR evil#", 4000))), repeats(f"MSET {words('evil# v', 4000)}")],
    ),
    "watches": lambda: (
        [],
        [repeats(f"WATCH {words('evil#', 4000)}", "UNWATCH"), repeats(f"BLPOP {words('evil#', 4000)} 0.01")],
    ),
    "members": lambda: (
        [],
        [
            repeats(f"ZADD evil {words('1 #', count)}", f"ZREM evil {words('#', count)}")
            for count in (2000, 4000, 16_000)
        ],
    ),
    "removals": lambda: (
        fill("ZADD evil", "0 #", 150),
        [repeats("ZREMRANGEBYRANK evil 0 1000"), repeats("ZPOPMIN evil 50000")],
    ),
    "rollbacks": lambda: (
        fill("SADD evil", "#", 300),
        [
            repeats(*multi([work, *["SSCAN evil 0"] * 3, "SPOP evil 2"]))
            for work in ("SPOP evil 150000", "SPOP evil 9000", "SMEMBERS evil")
        ],
    ),
    "deletions": lambda: ([], [repeats(f"DEL {words('evil#' + 'k' * 990, 1000)}")]),
    "declarations": lambda: (
        [],
        [
            repeats(f"EVAL return(redis.call('INCR',KEYS[1])) 4000 {words(f'evil{at}-#', 4000)}")
            for at in range(30)
        ],
    ),
    "scans": lambda: (
        fill("MSET", "evil# v", 50),
        [repeats(f"KEYS {PATTERN}"), repeats(f"SCAN 0 MATCH {PATTERN} COUNT 1000000")],
    ),
    "searches": lambda: (LONG_LIST, [repeats("LPOS evil y"), repeats(*multi(["LREM evil 0 y"] * 100))]),
    "listings": lambda: (
        LONG_LIST,
        [repeats("LRANGE evil 0 -1"), repeats(*multi(["LRANGE evil 0 200000"])), repeats("DUMP evil")],
    ),
    "patterns": lambda: (
        [],
        [listens(each(PATTERN + "#", 64)), repeats(*multi([f"PUBLISH {'c' * 200} m"] * 4000))],
    ),
    "messages": lambda: (
        [],
        [
            *[listens("c" * length + "*" for length in range(32))] * 9,
            repeats(*multi([f"PUBLISH {'c' * 32} m"] * 4000)),
        ],
    ),
    "channels": lambda: (
        [],
        [repeats(f"SUBSCRIBE {words('#', 4000)}", "UNSUBSCRIBE"), repeats(f"PUBSUB CHANNELS {PATTERN}")],
    ),
    "scripts": lambda: (
        [],
        [
            repeats("EVAL repeat(type)(1)until(false) 0"),
            repeats("EVAL return(redis.call('INCR',KEYS[1])) 1 evil"),
        ],
    ),
    "sessions": lambda: ([], [repeats(*each("LOCK.OPEN # 1000", 5000)), repeats("LOCK.LIST")]),
    "sagas": lambda: (
        [],
        [
            repeats(*each("SAGA.START evil# STEP evil x", 5000)),
            repeats("SAGA.LIST", "SAGA.CLAIM evil me 100"),
        ],
    ),
}


def flood(nodes, kinds):
    """Sends as fast as the nodes read, drops the replies, and replaces the connections that end."""
    selector = selectors.DefaultSelector()
    dropped = bytearray(1 << 20)

    def connect(node, kind):
        connection = node.connect()
        connection.setblocking(False)
        selector.register(connection, selectors.EVENT_READ | selectors.EVENT_WRITE, [node, kind, kind[0]])

    kinds = [(first, memoryview(loop * (1 + 65_536 // (1 + len(loop))))) for first, loop in kinds]
    for kind, node in itertools.islice(itertools.cycle(itertools.product(kinds, nodes)), CONNECTIONS):
        connect(node, kind)

    while multiprocessing.parent_process().is_alive():
        for (connection, _, _, state), events in selector.select(1):
            node, kind, unsent = state
            try:
                if events & selectors.EVENT_READ and not connection.recv_into(dropped):
                    raise ConnectionResetError
                if events & selectors.EVENT_WRITE:
                    state[2] = unsent[connection.send(unsent) :] or kind[1]
                    if not state[2]:
                        selector.modify(connection, selectors.EVENT_READ, state)
            except ConnectionError:
                selector.unregister(connection).fileobj.close()
                connect(node, kind)


def measure(writer, holder, session, seconds):
    """Returns the writes of a second, and the seconds of the slowest renewal."""
    writes = []
    renewals = []

    def renew():
        began = time.monotonic()
        holder.execute_command("LOCK.RENEW", session)
        renewals.append(time.monotonic() - began)
        time.sleep(0.01)

    with repeating(renew, lambda: writes.append(writer.set(f"good{len(writes) % 100}", "v"))):
        time.sleep(seconds)
    return len(writes) / seconds, max(renewals)


@pytest.mark.release
@pytest.mark.parametrize("attack", ATTACKS)
def test_tenant_is_served_beside_an_attack(cluster, record_property, attack):
    cluster.serve()
    leader = cluster.leader()
    for user in ("good", "evil", "absent"):
        leader.client().execute_command("ACL SETUSER", user, *RULES.format(user).split())
    leader.client().execute_command("ACL SETUSER default >secret")
    cluster.client_options = {"password": "secret"}

    preparation, kinds = ATTACKS[attack]()
    evil = leader.client(username="evil")
    for request in preparation:
        with contextlib.suppress(ResponseError):
            evil.execute_command(request)

    writer = leader.client(retries=0, username="good")
    holder = cluster.others(leader)[0].client(retries=0, username="good")
    session = open_session(holder)
    alone, _ = measure(writer, holder, session, SECONDS / 2)
    _, term = leadership(leader)

    attacker = multiprocessing.get_context("fork").Process(target=flood, args=(cluster.nodes, kinds))
    attacker.start()
    try:
        beside, renewal = measure(writer, holder, session, SECONDS)
        assert attacker.is_alive()
    finally:
        attacker.kill()
        attacker.join()

    assert all(node.is_running() for node in cluster.nodes)
    figures = f"renewal {renewal:.3f} s, {beside / alone:.0%} of {alone:.0f} writes/s"
    record_property("beside it", f"{figures}, {leadership(leader)[1] - term} elections")
