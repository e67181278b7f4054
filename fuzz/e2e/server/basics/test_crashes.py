"""Replies and messages while nodes are down. The fault test checks histories."""

import pytest
from redis import RedisCluster, RedisError
from redis.cluster import ClusterNode
from redis.exceptions import ClusterDownError, TryAgainError

from cluster import LOOPBACK, until
from server.actions import (
    LATE_SECONDS,
    LONG_MILLIS,
    LONG_SECONDS,
    acquire,
    assert_written,
    fence,
    have_caught_up,
    lock_command,
    open_session,
    writing,
)


@pytest.fixture
def leader(cluster):
    cluster.serve()
    return cluster.leader()


@pytest.mark.smoke
def test_lock_keeps_its_token_and_its_lease_when_all_nodes_restart(cluster, leader):
    lock = leader.client().lock("lock", timeout=LONG_SECONDS)
    assert lock.acquire(blocking=False)
    token = fence(lock.redis, lock)

    cluster.kill(*cluster.nodes)
    cluster.start(*cluster.others(leader))
    one, two = (node.wait_until_serving() for node in cluster.others(leader))
    assert 0 < two.pttl("lock") <= LONG_MILLIS
    assert not two.lock("lock").acquire(blocking=False)

    lock.redis = one
    lock.extend(10)
    assert fence(two, lock) == token
    lock.release()
    with two.lock("lock") as later:
        assert fence(one, later) > token


def test_wait_queue_and_lock_command_outlast_the_leader(cluster, leader):
    follower = cluster.others(leader)[0]
    client = follower.client()
    holder = open_session(client)
    token = acquire(client, holder, "queue")
    waiter = follower.send("LOCK.ACQUIRE", open_session(client), "queue", LONG_MILLIS)
    until(lambda: client.execute_command("LOCK.LIST", "queue")[0][3] == 1)

    # The script runs longer than the lease, which has to be renewed.
    options = ["--connect", ",".join(cluster.addresses), "--ttl", "10s"]
    command = lock_command(cluster, "job", "echo held; sleep 14; echo done", *options)
    assert command.line() == "held"
    leader.kill()
    assert command.result() == (0, "held\ndone\n")

    assert not waiter.can_read()
    assert acquire(client, holder, "queue") == token
    assert client.execute_command("LOCK.RELEASE", holder, "queue", token) == 1
    assert waiter.read_response() > token


def test_status_and_cluster_mode_leave_out_a_killed_node(cluster, leader):
    leader.kill()
    until(lambda: cluster.others(leader)[0].client().set("key", 1), LATE_SECONDS, ignore=RedisError)

    [shown] = [shown for shown in cluster.leader().status()["nodes"] if shown["id"] == leader.id]
    assert (shown["reachable"], shown["log"]) == (False, None)

    keys = [f"slot:{number}" for number in range(50)]
    with RedisCluster(startup_nodes=[ClusterNode(LOOPBACK, node.port) for node in cluster.nodes]) as client:
        until(lambda: all(client.set(key, 1) for key in keys), ignore=RedisError)
        assert client.delete(*keys) == 50


def test_node_behind_the_compacted_log_receives_a_snapshot(cluster):
    # A node compacts a log of large entries at 1/32 of this limit, which is 64 MiB.
    first, _, late = cluster.serve("--log-on-disk", 2048)
    late.kill()
    client = first.wait_until_serving()
    for first_number in range(0, 5000, 100):
        with client.pipeline(transaction=False) as pipeline:
            for number in range(first_number, first_number + 100):
                pipeline.set(f"key:{number % 500}", str(number).rjust(16_000))
            pipeline.execute()
    since_joining = set(late.data.glob("*.snapshot"))

    late.start()
    until(lambda: have_caught_up(first))
    assert set(late.data.glob("*.snapshot")) - since_joining
    assert int(late.client().getset("key:499", 0)) == 4999


def test_each_request_without_a_quorum_gets_an_error_that_says_so(cluster):
    last, *others = cluster.serve()
    with writing(last) as keys:
        cluster.kill(*others)
        requests = ["MSET a 1 b 1", "MGET a b", "SET a 1", "GET a", "WATCH a"]
        for connection in [last.send(request) for request in requests]:
            with pytest.raises((ClusterDownError, TryAgainError), match="quorum"):
                connection.read_response()

    cluster.start(*others)
    assert_written(others[0].wait_until_serving(), keys)
