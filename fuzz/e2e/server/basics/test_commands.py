"""Transactions, scripts, channels and the status of a healthy cluster."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from redis.exceptions import NoScriptError, TryAgainError, WatchError
from redis.lock import Lock
from redis.sentinel import Sentinel

from cluster import LOOPBACK, TIMEOUT, until
from server.actions import LONG_MILLIS

pytestmark = pytest.mark.smoke

KEYS = [f"key:{number}" for number in range(40)]
# Digest of node-redlock's script that acquires several locks.
ACQUIRE_ALL = "96da70f7716f27d278a5218544df37fd8b0a5e4c"
COUNT = """
local counts = {}
for i, key in ipairs(KEYS) do
    counts[i] = (tonumber(redis.call('GET', key)) or 0) + ARGV[1]
    redis.call('SET', key, counts[i])
end
return counts[1]
"""
RELEASE = """
-- a known script in a new layout
if redis.call('GET', KEYS[1]) == ARGV[1]
then
    return redis.call('DEL', KEYS[1])
else return 0 end
"""


def test_commands_on_many_keys_are_seen_at_another_node(one, two):
    assert one.mset({key: key for key in KEYS})
    assert two.mget(KEYS) == [key.encode() for key in KEYS]
    assert two.exists(*KEYS) == two.dbsize() == 40
    assert one.delete(*KEYS[:30]) == 30
    assert two.exists(*KEYS) == 10


def test_transaction_reads_its_writes_and_answers_in_order(one, two):
    pipeline = one.pipeline().mset(dict.fromkeys(KEYS, 7))
    for number, key in enumerate(KEYS):
        pipeline.incrby(key, number)

    *replies, values = pipeline.mget(KEYS).execute()
    assert replies == [True, *range(7, 47)]
    assert values == two.mget(KEYS) == [b"%d" % number for number in range(7, 47)]


@pytest.mark.parametrize("watched", [KEYS[7:8], KEYS], ids=["one key", "many keys"])
def test_transaction_runs_only_if_no_watched_key_has_changed(one, two, watched):
    one.mset(dict.fromkeys(KEYS, 1))
    with one.pipeline() as pipeline:
        pipeline.watch(*watched)
        two.set(KEYS[7], 2)
        pipeline.multi()
        with pytest.raises(WatchError):
            pipeline.delete(*KEYS).execute()

        pipeline.watch(*watched)
        pipeline.multi()
        assert pipeline.delete(*KEYS).execute() == [40]


def test_script_takes_all_of_its_locks_or_none(one, two):
    transaction = two.pipeline().evalsha(ACQUIRE_ALL, 40, *KEYS, "mine", LONG_MILLIS).set("elsewhere", 1)
    assert transaction.execute() == [40, True]
    assert one.evalsha(ACQUIRE_ALL, 3, "a", "b", KEYS[7], "mine", LONG_MILLIS) == 0
    assert one.evalsha(ACQUIRE_ALL, 2, "a", "b", "mine", LONG_MILLIS) == 2


def test_unknown_script_has_to_be_loaded(one, two):
    release = one.register_script(RELEASE)
    with pytest.raises(NoScriptError):
        one.evalsha(release.sha, 1, "lock", "mine")

    one.set("lock", "mine")
    assert release(["lock"], ["other"]) == 0
    assert release(["lock"], ["mine"]) == 1
    assert two.get("lock") is None


def test_scripts_of_redis_py_need_no_loading(one):
    for body in (Lock.LUA_RELEASE_SCRIPT, Lock.LUA_EXTEND_SCRIPT, Lock.LUA_REACQUIRE_SCRIPT):
        assert one.evalsha(one.register_script(body).sha, 1, "lock", "mine", 1, "0") == 0


def test_concurrent_scripts_are_atomic(one, two):
    count = one.register_script(COUNT)

    def hit(client):
        return until(lambda: count(["hits", "all"], [1], client), ignore=TryAgainError)

    with ThreadPoolExecutor(16) as threads:
        assert sorted(threads.map(hit, [one, two] * 100)) == list(range(1, 201))
    assert two.mget("hits", "all") == [b"200", b"200"]


@pytest.mark.parametrize("protocol", [2, 3])
def test_both_protocols_are_served(healthy, protocol):
    client = healthy.nodes[0].client(protocol=protocol)
    assert client.ping()
    assert client.set("protocol", protocol)
    assert client.get("protocol") == b"%d" % protocol
    assert client.set("protocol", "x", nx=True) is None


def test_messages_reach_the_subscribers_at_all_nodes(healthy, one):
    subscribers = [node.client().pubsub() for node in healthy.nodes]
    for subscriber in subscribers:
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=TIMEOUT)["type"] == "subscribe"

    one.publish("news", "one")
    one.eval("return redis.call('publish', KEYS[1], ARGV[1])", 1, "news", "two")
    for subscriber in subscribers:
        assert {subscriber.get_message(timeout=TIMEOUT)["data"] for _ in range(2)} == {b"one", b"two"}


def test_client_in_sentinel_mode_finds_the_nodes(healthy):
    sentinel = Sentinel([(LOOPBACK, node.port) for node in healthy.nodes])
    assert sentinel.master_for("mymaster").set("sentinel", 1)
    assert sentinel.slave_for("mymaster").get("sentinel") == b"1"
    until(lambda: len(sentinel.discover_slaves("mymaster")) == 2)


@pytest.mark.parametrize("index", range(3))
def test_status_lists_role_and_progress_of_each_node(healthy, index):
    def steady_status():
        status = healthy.nodes[index].status()
        roles = [shown["log"] and shown["log"]["role"] for shown in status["nodes"]]
        expected = ["leader" if node.id == status["leader"] else "follower" for node in healthy.nodes]
        return status["leader"] and roles == expected and status

    status = until(steady_status)
    fields = ["leader", "level", "limits", "nodes", "problems", "unfinished_upgrade", "verdict", "version"]
    assert sorted(status) == fields
    for node, shown in zip(healthy.nodes, status["nodes"]):
        assert sorted(shown) == ["address", "data_lost", "disk", "id", "log", "reachable"]
        assert (shown["id"], shown["address"], shown["reachable"]) == (node.number, node.address, True)
        assert sorted(shown["log"]) == ["applied", "commit", "leader", "role", "term"]
        assert shown["log"]["term"] > 0
        assert 0 <= shown["log"]["applied"] <= shown["log"]["commit"]


def test_status_is_a_table_by_default(healthy):
    def table():
        lines = healthy.nodes[0].quorate("status", status=None).stdout.splitlines()
        return lines[5:] == ["node 1 is healthy"] and lines

    assert until(table)[0].split() == ["node", "role", "term", "leader", "commit", "applied", "address"]
    assert until(table)[4] == "limits used: locks 0 %, waiters 0 %, sessions 0 %, key-bytes 0 %"
