"""Claims about full disks: each node stores its data on a small file system of its own."""

import contextlib
import signal
import subprocess
import time

import redis


from claims import equal, eventually, until
from cluster import TIMEOUT, Cluster

DISK_MIB = 192
VALUE = b"v" * 100_000
# Maximum number of values; more than fit on a disk.
VALUES = 5_000


def mount(directory):
    """Mounts a small file system on a new directory. Returns the reason if that is impossible."""
    directory.mkdir(parents=True)
    command = ["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", str(directory)]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stderr.strip()
    except FileNotFoundError as error:
        return str(error)


def fill(node):
    """Takes all space that is left, as another program would. The node may free more later."""
    with open(node.data / "filler", "ab", buffering=0) as filler:
        for size in (1 << 20, 1 << 12):
            with contextlib.suppress(OSError):
                while filler.write(bytes(size)) == size:
                    pass


def is_refused(client):
    try:
        client.set("tried", VALUE)
    except redis.exceptions.OutOfMemoryError as error:
        assert "free space on the disks" in str(error), error
        return True
    return False


def almost_full(cluster, node):
    """The nodes whose disks are almost full, according to `quorate status`."""
    return [one["id"] for one in cluster.view(node)["nodes"] if (one["disk"] or {}).get("almost_full")]


def applied(cluster, node):
    """The last entry that each node has applied."""
    return [shown["log"] and shown["log"]["applied"] for shown in cluster.view(node)["nodes"]]


def full_disk(claims, binary, directory):
    with contextlib.ExitStack() as mounted:
        for number in (1, 2, 3):
            disk = directory / f"node-{number}"
            if reason := mount(disk):
                claims.skip("the claims about full disks, which need small file systems", reason)
                return
            mounted.callback(subprocess.run, ["umount", "--lazy", str(disk)], check=True)
        with Cluster(binary, directory) as cluster:
            run(claims, cluster)


def run(claims, cluster):
    claim, (one, two, three) = claims.claim, cluster.nodes
    cluster.leader()
    client = one.client()
    written = []

    with claim(
        "when the disks are almost full, writes that add data are refused, and all else continues"
    ) as note:
        lock = client.lock("kept", timeout=600)
        assert lock.acquire(blocking=False)
        for number in range(VALUES):
            try:
                client.set(f"value:{number}", VALUE)
            except redis.exceptions.OutOfMemoryError as error:
                assert "free space on the disks" in str(error), error
                break
            written.append(number)
        assert len(written) < VALUES, "the disks are never full"
        note(f"after {len(written) // 10} MB")
        lock.extend(600)
        lock.release()
        equal(client.get("value:0"), VALUE)
        equal(client.delete("value:0"), 1)
        written.remove(0)
        until("status shows the disks", lambda: len(almost_full(cluster, two)) >= 2, TIMEOUT)
        assert all(node.runs() for node in cluster.nodes)
    with claim("deletes free space for writes") as note:
        start = time.monotonic()
        for number in written[10:]:
            client.delete(f"value:{number}")
        del written[10:]
        until("writes are accepted", lambda: not is_refused(client), TIMEOUT)
        until("all disks have space", lambda: not almost_full(cluster, two), TIMEOUT)
        note(f"after {time.monotonic() - start:.1f} s")
    with claim(
        "a node whose disk alone is full does not stop the others, and catches up when it has space"
    ) as note:
        leader = cluster.leader()
        others = cluster.others(leader)
        client = others[0].client()
        fill(leader)
        slowest = 0
        for number in range(600):
            start = time.monotonic()
            eventually_set(client, f"round:{number % 20}")
            slowest = max(slowest, time.monotonic() - start)
            if number % 20 == 0:
                fill(leader)
        note(f"slowest write {slowest:.1f} s")
        until(
            "status shows the disk",
            lambda: fill(leader) or almost_full(cluster, others[0]) == [leader.number],
            TIMEOUT,
        )
        assert leader.runs()
        (leader.data / "filler").unlink()
        eventually("it catches up", lambda: equal_all(applied(cluster, others[0])), TIMEOUT)
        until("its disk has space", lambda: not almost_full(cluster, others[0]), TIMEOUT)
    with claim("when another program fills all disks, reads and deletes continue"):
        for node in cluster.nodes:
            fill(node)
        equal(client.get(f"value:{written[0]}"), VALUE)
        equal(client.delete(f"value:{written.pop(0)}"), 1)
    with claim("nodes that are killed and restart on full disks lose nothing, and resume with free space"):
        for node in cluster.nodes:
            node.send(signal.SIGKILL)
            node.ended()
            fill(node)
            node.start()
        time.sleep(2)  # they may try to write meanwhile
        assert all(node.runs() for node in cluster.nodes)
        for node in cluster.nodes:
            (node.data / "filler").unlink()
        cluster.leader()
        client = one.client()
        until("writes are accepted", lambda: not is_refused(client), TIMEOUT)
        equal([client.get(f"value:{number}") == VALUE for number in written], [True] * len(written))


def eventually_set(client, key):
    """Repeats a write whose outcome is unknown, since the leader has changed."""

    def try_to():
        try:
            return client.set(key, VALUE)
        except (redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError):
            return False

    until("the write is acknowledged", try_to, TIMEOUT)


def equal_all(values):
    assert all(value == values[0] for value in values), values
