"""Nodes are killed while clients write and hold locks."""

import contextlib
import pathlib
import random
import re
import signal
import subprocess
import sys
import threading
import time

import redis
import redis.asyncio
from redis.cluster import ClusterNode, RedisCluster

from basics.locks import LONG, acquire, fence, open_session
from claims import equal, eventually, refused, until
from cluster import HOST, TIMEOUT

# Maximum time without writes after the leader is killed; generous, since the machine may be busy.
OUTAGE_SECONDS = 20
# More than a node keeps in its log (64 MiB), so that a node needs a snapshot.
OUTRUN_WRITES, OUTRUN_BYTES = 5_000, 16_000

# Duration of the bank's transfers.
BANK_SECONDS = 30
BANK = pathlib.Path(__file__).parents[2] / "examples" / "bank.py"


def bank(claims, cluster):
    """Transfers between accounts, while leaders die."""
    nodes = ",".join(f"{HOST}:{node.port}" for node in cluster.nodes)
    command = [sys.executable, str(BANK), nodes, "--seconds", str(BANK_SECONDS)]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    cluster.commands.append(process)
    equal(process.stdout.readline(), "open\n")
    end, killed = time.monotonic() + BANK_SECONDS - 4, []
    with claims.claim("leaders are killed while money is transferred, one after the other") as note:
        while time.monotonic() < end:
            time.sleep(random.uniform(0.2, 1))
            leader = cluster.leader()
            time.sleep(random.uniform(0, 0.3))
            leader.send(signal.SIGKILL)
            leader.ended()
            killed.append(str(leader.number))
            time.sleep(random.uniform(0.5, 2))
            leader.start()
            time.sleep(random.uniform(1, 3))
        assert len(killed) > 1, killed
        note(f"killed {len(killed)} times: {', '.join(killed)}")
    with claims.claim("every audit found the same sum and no account overdrawn") as note:
        said, _ = process.communicate(timeout=BANK_SECONDS + 60)
        note(said.strip())
        equal(process.returncode, 0)
        transfers, audits = (int(re.search(rf"(\d+) {what}", said)[1]) for what in ("transfers", "audits"))
        assert transfers > 20 and audits > 5, said


def first_written_after(writers, moment):
    """Time of the first acknowledgement of a write that was sent after `moment`."""
    ends = [end for writer in writers for began, end in list(writer.acknowledged) if began > moment]
    return min(ends, default=None)


def kill_the_leader(claims, cluster, writers):
    """Kills the leader during writes and while locks are held.

    Returns the killed node and a running `quorate lock`.
    """
    leader = cluster.leader()
    one, two = (node.client() for node in cluster.others(leader))
    held = leader.client().lock("held", timeout=LONG)
    assert held.acquire(blocking=False)
    token, grant = held.local.token, fence(one, held)
    ann, bob = open_session(one, LONG), open_session(two, LONG)
    first, line = acquire(one, ann, "line", 0), []
    waiter = threading.Thread(
        target=lambda: line.append(acquire(two, bob, "line", TIMEOUT * 1000)), daemon=True
    )
    waiter.start()
    # Runs longer than the lease of 10 s, so that it has to be renewed.
    command = cluster.locked("command", "sh", "-c", "echo held; sleep 14; echo done")
    equal(command.stdout.readline(), "held\n")
    killed = time.monotonic()
    leader.send(signal.SIGKILL)
    leader.ended()
    with claims.claim(f"writes resume within {OUTAGE_SECONDS} s of a kill -9 of the leader") as note:
        resumed = until("a write", lambda: first_written_after(writers, killed), TIMEOUT)
        assert resumed - killed < OUTAGE_SECONDS, f"it took {resumed - killed:.2f} s"
        note(f"it took {resumed - killed:.2f} s")
    with claims.claim(
        "a lock that was held before is still held, with the same token, on the remaining nodes"
    ):
        equal([fence(one, held), fence(two, held)], [grant, grant])
        equal([one.get("held"), two.get("held")], [token, token])
        assert 0 < two.pttl("held") <= 1000 * LONG
    with claims.claim("other clients cannot acquire it"):
        assert not one.lock("held", timeout=1).acquire(blocking=False)
        assert not two.lock("held", timeout=1).acquire(blocking_timeout=0.3)
    with claims.claim("its owner extends and releases it through another node; the next token is higher"):
        mine = one.lock("held", timeout=LONG)
        mine.local.token = token
        mine.extend(LONG)
        equal(fence(two, mine), grant)
        mine.release()
        with two.lock("held", timeout=LONG) as later:
            assert fence(one, later) > grant
    with claims.claim("a client that queued before the kill gets the lock when its holder releases it"):
        assert not line, "the lock was granted early"
        equal(acquire(one, ann, "line", 0), first)
        equal(one.execute_command("LOCK.RELEASE", ann, "line", first), 1)
        waiter.join(TIMEOUT)
        assert line and line[0] > first, line
    with claims.claim("quorate status shows the killed node as unreachable, and a new leader"):

        def shows():
            view = cluster.view(cluster.others(leader)[0])
            assert view, "it shows nothing"
            shown = next(node for node in view["nodes"] if node["id"] == leader.number)
            equal((shown["reachable"], shown["log"]), (False, None))
            assert view["leader"] not in (None, leader.number), view

        eventually("it does", shows, TIMEOUT)
    with claims.claim(
        "a client in cluster mode finds the other nodes, and writes to all slots without the killed one"
    ):

        def writes():
            nodes = [ClusterNode(HOST, node.port) for node in cluster.nodes]
            with RedisCluster(startup_nodes=nodes) as client:
                equal({client.incr(f"slot:{number}") for number in range(50)}, {1})
                equal(client.delete(*(f"slot:{number}" for number in range(50))), 50)

        eventually("it does", writes, TIMEOUT)
    return leader, command


def outrun(client):
    """Writes more than a node keeps in its log."""
    for first in range(0, OUTRUN_WRITES, 100):
        with client.pipeline(transaction=False) as pipe:
            for number in range(first, first + 100):
                pipe.set(f"outrun:{number % 500}", str(number).rjust(OUTRUN_BYTES))
            pipe.execute()


def restart(claims, cluster, node):
    with claims.claim("the killed node restarts, receives a snapshot, and catches up") as note:
        outrun(cluster.others(node)[0].client())
        assert not list(node.data.glob("*.snapshot")), "it has one of its own"
        start = time.monotonic()
        node.start()
        other = cluster.others(node)[0]

        def caught_up():
            view = cluster.view(other)
            by_number = view and {shown["id"]: shown for shown in view["nodes"]}
            if not view or view["leader"] is None:
                return False
            log = by_number[node.number]["log"]
            return log and log["applied"] >= aim

        aim = max(shown["log"]["commit"] for shown in cluster.view(other)["nodes"] if shown["log"])
        until("it has applied what was committed", caught_up, TIMEOUT)
        assert list(node.data.glob("*.snapshot")), "it has no snapshot"
        note(f"{aim} entries, {time.monotonic() - start:.2f} s after its start")
    with claims.claim("the restarted node serves clients"):
        with node.client() as client:
            assert client.set("back", "yes") and client.get("back") == b"yes"


def nothing_is_lost(claims, cluster, writers, when):
    with claims.claim(f"every acknowledged write is there after {when}") as note:
        written = [pair for writer in writers for pair in writer.written]
        assert len(written) > 100, f"only {len(written)} writes were acknowledged"
        for node in cluster.nodes:
            with node.client() as client:
                for first in range(0, len(written), 100):
                    keys, values = zip(*written[first : first + 100])
                    found = client.mget(keys)
                    lost = [key for key, value, is_ in zip(keys, values, found) if is_ != b"%d" % value]
                    assert not lost, f"node {node.number} lost {lost}"
        note(f"{len(written)} writes on each of {len(cluster.nodes)} nodes")
    with claims.claim(f"each acknowledged INCR counts once after {when}") as note:
        counted = sum(writer.counted for writer in writers)
        unknown = sum(writer.unknown for writer in writers)
        found = int(cluster.nodes[0].client().get("counter"))
        assert counted <= found <= counted + unknown, f"{found} of {counted}, {unknown} unknown"
        note(f"{found} counted, {counted} acknowledged, {unknown} unknown")


def kill_all(claims, cluster, writers):
    keeper = cluster.nodes[0].client()
    held = keeper.lock("kept-by-disks", timeout=LONG)
    assert held.acquire(blocking=False)
    grant = fence(keeper, held)
    for node in cluster.nodes:
        node.send(signal.SIGKILL)
    for node in cluster.nodes:
        node.ended()
    for writer in writers:
        writer.stop()
    start = time.monotonic()
    for node in cluster.nodes:
        node.start()
    with claims.claim("three nodes that were killed at once restart and elect a leader") as note:
        cluster.leader()
        note(f"after {time.monotonic() - start:.2f} s")
    with claims.claim("a lock that was held before is still held, with the same token"):
        equal(fence(keeper, held), grant)
        assert held.owned()
        assert not cluster.nodes[1].client().lock("kept-by-disks", timeout=1).acquire(blocking=False)
        held.release()
    nothing_is_lost(claims, cluster, writers, "a kill -9 of all three at once")


def without_a_quorum(claims, cluster):
    """Two of three nodes are killed during transactions."""
    one, *others = cluster.nodes
    keys = [f"spread:{number}" for number in range(20)]
    requests = {
        "MSET": lambda node: node.mset(dict.fromkeys(keys, 1)),
        "MGET": lambda node: node.mget(keys),
        "SET": lambda node: node.set("spread:0", 1),
        "GET": lambda node: node.get("spread:0"),
        "WATCH": lambda node: node.pipeline().watch("spread:0"),
    }
    writing = threading.Event()

    def write():
        client = one.client(retries=0)
        with contextlib.suppress(redis.exceptions.RedisError):
            while True:
                client.mset(dict.fromkeys(keys, 2))
                writing.set()

    threading.Thread(target=write, daemon=True).start()
    assert writing.wait(TIMEOUT)
    for node in others:
        node.send(signal.SIGKILL)
    for node in others:
        node.ended()
    with claims.claim("without a quorum every request fails with an error that says so") as note:
        took, start = {}, time.monotonic()

        def end(name, act):
            kinds = (redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError)
            reason = refused(kinds, lambda: act(one.client(retries=0)))
            assert "quorum" in reason, reason
            took[name] = time.monotonic() - start

        threads = [threading.Thread(target=end, args=request, daemon=True) for request in requests.items()]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(TIMEOUT)
        equal(sorted(took), sorted(requests))
        note(", ".join(f"{name} {seconds:.1f} s" for name, seconds in took.items()))
    for node in others:
        node.start()
    with claims.claim("with a quorum again, each transaction has taken effect entirely or not at all"):
        cluster.leader()
        assert len(set(others[0].client().mget(keys[1:]))) == 1
