"""A cluster has lost a majority of its disks, and a new one starts from the last disk."""

import re
import time

import pytest
from redis import RedisError

from cluster import Server, until
from server.actions import (
    LONG_MILLIS,
    acquire,
    assert_written,
    have_caught_up,
    join,
    next_token,
    open_session,
    writing,
)


def recover(cluster, survivor):
    cluster.kill(*cluster.nodes)
    node = cluster.add(Server)
    result = cluster.quorate("recover", "--from", survivor.data, "--accept-data-loss", *node.location)
    assert result.stderr == ""
    assert f"quorate serve --data {node.data}\n" in result.stdout

    node.serve("--data", node.data)
    node.wait_until_serving()
    return node


def test_recover_needs_a_stopped_node_and_consent(cluster, tmp_path):
    *lost, survivor = cluster.serve()
    cluster.kill(*lost)
    until(lambda: "1 of 3 voters available: no quorum" in survivor.quorate("status", status=None).stdout)
    survivor.quorate("status", status=3)

    command = ["recover", "--from", survivor.data, "--data", "new"]
    assert "in use by another process" in cluster.quorate(*command, "--accept-data-loss", status=1).stderr

    survivor.kill()
    result = cluster.quorate(*command, status=1)
    assert re.search(r"end with entry \d+ of term \d+", result.stdout)
    assert "--accept-data-loss" in result.stderr
    assert not (tmp_path / "new").exists()


def test_recovered_cluster_keeps_writes_and_locks_and_skips_tokens(cluster):
    one, two, survivor = cluster.serve()
    client = one.client()
    assert client.set("held", "holder", nx=True, px=LONG_MILLIS)
    holder = open_session(client)
    granted = acquire(client, holder, "nightly")
    with writing(one, two) as keys:
        token = next_token(client)
    until(lambda: have_caught_up(survivor))

    # No log grows faster than the clock's index, so the lost nodes have issued no token beyond it.
    clock_index = int(time.time() * 2**20)
    with writing(two):
        client = recover(cluster, survivor).client()
    assert_written(client, keys)
    assert client.get("held") == b"holder"
    assert 0 < client.pttl("held") <= LONG_MILLIS
    assert next_token(client) > clock_index > token

    other = open_session(client)
    assert acquire(client, holder, "nightly") == granted
    assert acquire(client, other, "nightly") is None
    assert client.execute_command("LOCK.RELEASE", holder, "nightly", granted) == 1
    assert acquire(client, other, "nightly") > clock_index > granted


def test_node_of_the_old_cluster_stays_out_and_is_reported(cluster):
    *lost, survivor = cluster.serve()
    first = recover(cluster, survivor)
    # The survivor looks for its peers at these addresses.
    for node in lost:
        node.wipe()
        join(first, node=node)

    survivor.start()
    until(lambda: all("Q404" in node.process.output() for node in (survivor, lost[1])))
    report = f"{survivor.peer_address} belongs to another cluster"
    until(lambda: report in first.quorate("status", status=1).stdout, ignore=AssertionError)

    assert first.client().set("after", "recovery")
    with pytest.raises(RedisError):
        survivor.client(retries=0).get("after")
    assert set(first.members()) == {node.id for node in (first, *lost)}
