"""Each node stores its data on a small file system of its own."""

import contextlib
import time

import pytest
from redis.exceptions import ClusterDownError, OutOfMemoryError, TryAgainError

from cluster import until
from server.actions import LONG_SECONDS, have_caught_up

VALUE = b"v" * 100_000


@pytest.fixture(autouse=True)
def small_disks(cluster, private_mounts):
    for node in cluster.add_servers():
        node.data.mkdir()
        cluster.run("mount", "-t", "tmpfs", "-o", "size=192m", "tmpfs", node.data)
        cluster.callback(cluster.run, "umount", "--lazy", node.data)
    cluster.bootstrap(*cluster.nodes)

    yield
    assert all(node.is_running() for node in cluster.nodes)


def fill(node):
    """Takes all space that is left, as another program would. The node may free more later."""
    with open(node.data / "filler", "ab", buffering=0) as filler:
        for size in (1 << 20, 1 << 12):
            with contextlib.suppress(OSError):
                while filler.write(bytes(size)) == size:
                    pass


def write(client, key):
    """Repeats a write while the leader changes."""
    return until(lambda: client.set(key, VALUE), ignore=(ClusterDownError, TryAgainError))


def almost_full(observer):
    return [node["id"] for node in observer.status()["nodes"] if node["disk"] and node["disk"]["almost_full"]]


def test_almost_full_disks_refuse_only_writes_that_add_data(cluster):
    node = cluster.nodes[0]
    client = node.client()
    with client.lock("kept", timeout=LONG_SECONDS) as lock:
        with pytest.raises(OutOfMemoryError, match="free space on the disks"):
            for count in range(5000):
                write(client, count)
        lock.extend(10)
    assert client.get(0) == VALUE
    until(lambda: len(almost_full(node)) >= 2)

    for key in range(10, count):
        assert client.delete(key) == 1
    until(lambda: write(client, "again"), ignore=OutOfMemoryError)
    until(lambda: not almost_full(node))


def test_full_leader_does_not_stop_the_others_and_catches_up(cluster):
    leader = cluster.leader()
    other = cluster.others(leader)[0]
    client = other.client()
    for _ in range(30):
        fill(leader)
        for key in range(20):
            write(client, key)

    def is_reported():
        fill(leader)
        return almost_full(other) == [leader.id]

    until(is_reported)
    (leader.data / "filler").unlink()
    until(lambda: have_caught_up(other) and not almost_full(other))


def test_nodes_read_delete_and_restart_on_full_disks(cluster):
    client = cluster.nodes[0].client()
    for key in range(10):
        write(client, key)
    for node in cluster.nodes:
        fill(node)
    assert client.get(0) == VALUE
    assert client.delete(0) == 1

    for node in cluster.nodes:
        node.kill()
        fill(node)
        node.start()
    until(lambda: all(node.process.output() for node in cluster.nodes))
    time.sleep(2)  # they may try to write meanwhile

    for node in cluster.nodes:
        (node.data / "filler").unlink()
    cluster.leader()
    until(lambda: write(client, "again"), ignore=OutOfMemoryError)
    assert [client.get(key) for key in range(10)] == [None] + [VALUE] * 9
