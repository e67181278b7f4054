"""End-to-end tests of the `quorate` binary: three processes, redis-py, kill -9.

    python3 adapters/server/e2e/run.py target/release/quorate

Prints each claim with its result, then the number of passed and failed ones. Exits with 1 if any failed.
"""

import argparse
import asyncio
import concurrent.futures
import contextlib
import functools
import pathlib
import random
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

import redis
import redis.asyncio
from redis.cluster import ClusterNode, RedisCluster
from redis.exceptions import LockNotOwnedError, NoScriptError, ResponseError, WatchError
from redis.lock import Lock
from redis.sentinel import Sentinel


from claims import Claims, equal, eventually, until
from cluster import GROUPS, HOST, TIMEOUT, Cluster, Writer, led_by
from operation.addresses import addresses
from operation.backup import backup
from operation.bootstrap import bootstrap
from operation.config import config
from operation.costs import costs
from operation.dev import dev
from operation.distance import distance
from operation.formats import formats
from operation.full_disk import full_disk
from operation.healing import healing
from operation.members import members
from operation.monitoring import monitoring, page
from operation.recover import recover
from operation.security import security
from operation.service import service
from operation.tenants import tenants
from uses.client_libraries import client_libraries
from uses.elections import elections
from uses.fencing import fencing
from uses.jobs import jobs
from uses.libraries import libraries, redis_py
from uses.recipes import recipes
from uses.replies import replies
from uses.sagas import barrier, sagas
from uses.stores import stores
# Time limit of each part.
LIMIT_SECONDS = 900
# Part of the log that is printed of each node after a failure.
LOG_BYTES = 6_000
# Maximum time without writes after the leader is killed; generous, since the machine may be busy.
OUTAGE_SECONDS = 20
# Maximum delay of an expiry or timeout on a busy machine.
LATE_SECONDS = 20
# Lock duration that never expires during a claim.
LONG = 600
# More than a group keeps in its log (64 MiB), so that a node needs a snapshot.
OUTRUN_WRITES, OUTRUN_BYTES = 5_000, 16_000

# Duration of the bank's transfers.
BANK_SECONDS = 30
BANK = pathlib.Path(__file__).parent.parent / "examples" / "bank.py"
# Digest of node-redlock's script that acquires several locks.
CREATE_ALL = "96da70f7716f27d278a5218544df37fd8b0a5e4c"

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


def refused(kind, act):
    """Expects `act` to raise an error of this kind, and returns its message."""
    try:
        act()
    except kind as error:
        return str(error)
    raise AssertionError("no error was raised")


def fence(client, lock):
    """The fencing token of a lock that this process holds; `None` if the lock is lost."""
    return client.execute_command("FENCE", lock.name, lock.local.token)


def locks(claims, one, two):
    """`one` and `two` are clients of two nodes."""
    claim = claims.claim
    with claim("a lock is acquired, is owned, is seen on another node, and is released"):
        lock = one.lock("basic", timeout=LONG)
        assert lock.acquire(blocking=False)
        assert lock.owned() and two.lock("basic").locked()
        lock.release()
        assert not two.lock("basic").locked()
    with claim("a lock is extended by the requested time"):
        with one.lock("extended", timeout=200) as lock:
            lock.extend(300)
            left = two.pttl("extended")
            assert 400_000 < left <= 500_000, left
            lock.extend(250, replace_ttl=True)
            left = two.pttl("extended")
            assert 150_000 < left <= 250_000, left
    with claim("reacquiring a lock resets its timeout"):
        with one.lock("again", timeout=200) as lock:
            two.pexpire("again", 100_000)
            lock.reacquire()
            left = two.pttl("again")
            assert 100_000 < left <= 200_000, left
    with claim("the asyncio lock is acquired, extended, reacquired and released"):

        async def hold():
            async with redis.asyncio.Redis(host=HOST, port=one.connection_pool.connection_kwargs["port"]) as client:
                async with client.lock("async", timeout=200) as lock:
                    await lock.extend(300)
                    assert 400_000 < two.pttl("async") <= 500_000
                    await lock.reacquire()
                    assert 100_000 < two.pttl("async") <= 200_000

        asyncio.run(hold())
        equal(two.get("async"), None)
    with claim("two clients compete for a lock, and one gets it"):
        wants = [client.lock("contended", timeout=LONG) for client in (one, two)]
        got = [want.acquire(blocking=False) for want in wants]
        equal(sorted(got), [False, True])
        wants[got.index(True)].release()
    with claim("a waiting client gives up after its blocking_timeout") as note:
        with one.lock("kept", timeout=LONG):
            start = time.monotonic()
            assert not two.lock("kept", timeout=LONG).acquire(blocking_timeout=0.5)
            waited = time.monotonic() - start
            assert 0.3 < waited < LATE_SECONDS, waited
            note(f"waited {waited:.2f} s")
    with claim("a waiting client gets the lock when it is released"):
        lock = one.lock("handed-over", timeout=LONG, thread_local=False)
        lock.acquire()
        threading.Timer(0.3, lock.release).start()
        assert two.lock("handed-over", timeout=LONG).acquire(blocking_timeout=TIMEOUT)
    with claim("a client whose lock expired cannot release, reacquire or extend it"):
        late = one.lock("overslept", timeout=0.2)
        late.acquire()
        token = late.local.token
        time.sleep(0.3)
        holder = two.lock("overslept", timeout=LONG)
        assert holder.acquire(blocking_timeout=TIMEOUT)
        for act in (late.release, late.reacquire, lambda: late.extend(10)):
            late.local.token = token  # a release forgets it
            refused(LockNotOwnedError, act)
        assert holder.owned()


def scripts(claims, one, two):
    claim = claims.claim
    with claim("a script with an unknown digest gets NOSCRIPT, is loaded, and then works"):
        script = one.register_script(RELEASE)
        refused(NoScriptError, lambda: one.evalsha(script.sha, 1, "scripted", "mine"))
        one.set("scripted", "mine")
        equal(script(keys=["scripted"], args=["other"]), 0)
        equal(script(keys=["scripted"], args=["mine"]), 1)
        equal(two.get("scripted"), None)
    with claim("the scripts of this redis-py need not be loaded"):
        for body in (Lock.LUA_RELEASE_SCRIPT, Lock.LUA_EXTEND_SCRIPT, Lock.LUA_REACQUIRE_SCRIPT):
            equal(two.evalsha(one.register_script(body).sha, 1, "scripted", "mine", 1, "0"), 0)
    with claim("scripts of 16 clients count together, on keys of two groups"):
        count = one.register_script(COUNT)

        def hit(client):
            with contextlib.suppress(redis.exceptions.TryAgainError):  # nothing was changed
                return count(["hits", "all"], [1], client=client)

        with concurrent.futures.ThreadPoolExecutor(16) as clients:
            hits = list(clients.map(lambda at: until("a hit", lambda: hit((one, two)[at % 2]), TIMEOUT), range(200)))
        equal(sorted(hits), list(range(1, 201)))
        equal((two.get("hits"), one.get("all")), (b"200", b"200"))


def tokens(claims, nodes):
    with claims.claim("fencing tokens rise with each acquisition through any node, and a lock has one holder") as note:
        granted, inside = [], []

        def worker(node):
            with node.client() as client:
                for _ in range(10):
                    with client.lock("counted", timeout=LONG, sleep=0.005, blocking_timeout=TIMEOUT) as lock:
                        inside.append(node)
                        assert len(inside) == 1, "two clients hold the lock"
                        granted.append(fence(client, lock))
                        inside.pop()

        workers = [threading.Thread(target=worker, args=[node], daemon=True) for node in nodes]
        for one in workers:
            one.start()
        for one in workers:
            one.join(TIMEOUT)
        equal(len(granted), 10 * len(nodes))
        assert all(before < after for before, after in zip(granted, granted[1:])), granted
        note(f"{len(granted)} grants, {granted[0]} to {granted[-1]}")
    with claims.claim("extending a lock keeps its token, and a key without a lock has none"):
        with nodes[0].client() as client:
            with client.lock("fenced", timeout=LONG) as lock:
                before = fence(client, lock)
                lock.extend(10)
                equal(fence(client, lock), before)
            equal(client.execute_command("FENCE", "fenced"), None)
            client.set("plain", "value")
            equal(client.execute_command("FENCE", "plain"), None)
    with claims.claim("a holder that paused past its lock gets no token, and not that of the next holder"):
        with nodes[0].client() as client, nodes[1].client() as other:
            paused = client.lock("paused", timeout=0.2)
            assert paused.acquire(blocking=False)
            time.sleep(0.3)
            with other.lock("paused", timeout=LONG, blocking_timeout=TIMEOUT) as lock:
                equal(fence(client, paused), None)
                tokens = [fence(node.client(), lock) for node in nodes]
                # Without a value, `FENCE` returns the token to any client.
                equal(tokens, 3 * [client.execute_command("FENCE", "paused")])
                assert tokens[0] is not None


def expiry(claims, one, two):
    for protocol, milliseconds in ((2, 400), (3, 1500)):
        with claims.claim(f"a lock set with PX {milliseconds} is free in time and not earlier") as note:
            key = f"expiring:{protocol}"
            before = time.monotonic()
            assert one.set(key, "first", nx=True, px=milliseconds)
            after = time.monotonic()
            until("the lock is free", lambda: two.set(key, "second", nx=True, px=1000 * LONG), TIMEOUT)
            free = time.monotonic()
            # The key was set between `before` and `after`.
            assert (free - before) * 1000 >= milliseconds, f"free after {free - before:.3f} s"
            assert free - after <= milliseconds / 1000 + LATE_SECONDS, f"free only after {free - after:.3f} s"
            note(f"free after {(free - before) * 1000:.0f} ms")


def transactions(claims, one, two):
    with claims.claim("MULTI and EXEC take effect together, on all nodes"):
        with one.pipeline(transaction=True) as pipe:
            replies = pipe.set("pair:a", 1).incr("pair:a").set("pair:b", "x").get("pair:a").execute()
        equal(replies, [True, 2, True, b"2"])
        equal(two.mget("pair:a", "pair:b"), [b"2", b"x"])
    with claims.claim("EXEC does nothing when a watched key was changed by another node's client"):
        with one.pipeline() as pipe:
            pipe.watch("pair:a")
            seen = int(pipe.get("pair:a"))
            two.set("pair:a", 100)
            pipe.multi()
            pipe.set("pair:a", seen + 1)
            refused(WatchError, pipe.execute)
        equal(one.get("pair:a"), b"100")
    with claims.claim("EXEC goes through when nothing watched was changed"):
        with one.pipeline() as pipe:
            pipe.watch("pair:a")
            pipe.multi()
            equal(pipe.incr("pair:a").execute(), [101])


def groups(claims, one, two):
    """Requests for keys of several groups."""
    keys = [f"spread:{number}" for number in range(40)]
    with claims.claim("MSET writes keys of all groups at once, MGET reads them, and DEL and EXISTS count them"):
        assert one.mset({key: number for number, key in enumerate(keys)})
        equal(two.mget(keys), [b"%d" % number for number in range(40)])
        equal([two.exists(*keys), one.delete(*keys[:30]), two.exists(*keys)], [40, 30, 10])
    with claims.claim("MULTI and EXEC over all groups take effect together and answer in order"):
        with one.pipeline(transaction=True) as pipe:
            for key in keys:
                pipe.incrby(key, 7)
            replies = pipe.mget(keys).execute()
        equal(replies[:-1], [7] * 30 + [7 + number for number in range(30, 40)])
        equal(replies[-1], [b"%d" % reply for reply in replies[:-1]])
    with claims.claim("EXEC over all groups does nothing when a watched key of one of them was changed"):
        for changed in keys[:8]:
            with one.pipeline() as pipe:
                pipe.watch(*keys)
                two.set(changed, 0)
                pipe.multi()
                for key in keys:
                    pipe.delete(key)
                refused(WatchError, pipe.execute)
        equal(two.exists(*keys), 40)
    with claims.claim("keys with the same {tag} are in one group: a script may take several of them inside MULTI"):
        with one.pipeline(transaction=True) as pipe:
            pipe.evalsha(CREATE_ALL, 2, "{tag}a", "{tag}b", "mine", 1000 * LONG)
            equal(pipe.set("elsewhere", 1).execute(), [2, True])
    with claims.claim("a script takes locks of all groups or none, and inside MULTI is refused with what to do"):
        equal(two.evalsha(CREATE_ALL, 40, *(f"lock:{key}" for key in keys), "mine", 60_000), 40)
        equal(one.evalsha(CREATE_ALL, 3, "lock:free", "lock:free:2", "lock:spread:7", "mine", 60_000), 0)
        equal(one.exists("lock:free", "lock:free:2"), 0)
        with one.pipeline(transaction=True) as pipe:
            pipe.evalsha(CREATE_ALL, 40, *keys, "mine", 60_000)
            reason = refused(ResponseError, pipe.execute)
        assert "run it by itself" in reason, reason
    with claims.claim("DBSIZE and INFO count the keys of all groups"):
        before = one.dbsize()
        one.mset({f"counted:{number}": 1 for number in range(20)})
        equal(two.dbsize(), before + 20)
        equal(one.info()["groups"], GROUPS)


def bank(claims, cluster):
    """Transfers between accounts in different groups, while leaders die."""
    nodes = ",".join(f"{HOST}:{node.port}" for node in cluster.nodes)
    command = [sys.executable, str(BANK), nodes, "--seconds", str(BANK_SECONDS)]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    cluster.commands.append(process)
    equal(process.stdout.readline(), "open\n")
    end, killed = time.monotonic() + BANK_SECONDS - 4, []
    with claims.claim("leaders of groups are killed while money is transferred, one after the other") as note:
        while time.monotonic() < end:
            time.sleep(random.uniform(0.2, 1))
            group = random.randrange(GROUPS)
            leader = cluster.leader(group)
            time.sleep(random.uniform(0, 0.3))
            leader.send(signal.SIGKILL)
            leader.ended()
            killed.append(f"{leader.number} of group {group}")
            time.sleep(random.uniform(0.5, 2))
            leader.start()
            # Other nodes recover its unfinished transactions within seconds.
            time.sleep(random.uniform(1, 3))
        assert len(killed) > 1, killed
        note(f"killed {len(killed)} times: {', '.join(killed)}")
    with claims.claim("every audit found the same sum and no account overdrawn") as note:
        said, _ = process.communicate(timeout=BANK_SECONDS + 60)
        note(said.strip())
        equal(process.returncode, 0)
        transfers, audits = (int(re.search(rf"(\d+) {what}", said)[1]) for what in ("transfers", "audits"))
        assert transfers > 20 and audits > 5, said
    with claims.claim("all transactions are decided: none is in doubt on any node") as note:
        start = time.monotonic()
        cluster.leader()
        until("nothing is in doubt", lambda: cluster.transactions() == {"transactions": [], "unreachable": []}, TIMEOUT)
        note(f"after {time.monotonic() - start:.2f} s")


def protocols(claims, node):
    for protocol in (2, 3):
        with claims.claim(f"RESP{protocol} clients are served"):
            with node.client(protocol=protocol, decode_responses=True) as client:
                assert client.ping() and client.set("protocol", protocol)
                equal(client.get("protocol"), str(protocol))
                equal(client.set("protocol", "x", nx=True), None)


def channels(claims, nodes):
    with claims.claim("messages of a client and of a script reach the subscribers at all nodes"):
        subscribers = [node.client().pubsub() for node in nodes]
        for subscriber in subscribers:
            subscriber.subscribe("news")
            equal(subscriber.get_message(timeout=TIMEOUT)["type"], "subscribe")
        publisher = nodes[0].client()
        publisher.publish("news", "one")
        publisher.eval("return redis.call('publish', KEYS[1], ARGV[1])", 1, "news", "two")
        for subscriber in subscribers:
            equal(sorted(subscriber.get_message(timeout=TIMEOUT)["data"] for _ in range(2)), [b"one", b"two"])
            subscriber.close()


def sentinel(claims, nodes):
    with claims.claim("a client in sentinel mode finds the nodes"):
        found = Sentinel([(HOST, node.port) for node in nodes])
        assert found.master_for("mymaster").set("sentinel", 1)
        equal(found.slave_for("mymaster").get("sentinel"), b"1")
        equal(len(found.discover_slaves("mymaster")), len(nodes) - 1)


def status(claims, cluster):
    with claims.claim("each group is led by its preferred node, so that leaders are spread over all nodes") as note:
        start = time.monotonic()
        led = lambda: [cluster.leader(group).number for group in range(GROUPS)]
        until("they are", lambda: led() == [1 + group % 3 for group in range(GROUPS)], TIMEOUT)
        note(f"after {time.monotonic() - start:.2f} s")
    with claims.claim("quorate status -o json lists the leader of each group, and role and progress of each node"):

        def shows():
            leader = cluster.leader()
            for source in cluster.nodes:
                view = cluster.view(source)
                assert view, "it shows nothing"
                equal(sorted(view), ["differing_states", "diverged_nodes", "groups", "nodes", "other_clusters", "other_histories",
                                     "redundancy", "refuses_data", "stalls"])
                equal([group["group"] for group in view["groups"]], list(range(GROUPS)))
                equal(led_by(view, 0), leader.number)
                equal([node["id"] for node in view["nodes"]], [1, 2, 3])
                for node, shown in zip(cluster.nodes, view["nodes"]):
                    equal(sorted(shown), ["address", "data_lost", "disk", "groups", "id", "reachable"])
                    equal((shown["address"], shown["reachable"]), (f"{HOST}:{node.port}", True))
                    equal([group["group"] for group in shown["groups"]], list(range(GROUPS)))
                    for group in shown["groups"]:
                        equal(sorted(group), ["applied", "commit", "group", "leader", "role", "term"])
                        led = led_by(view, group["group"])
                        equal(group["role"], "leader" if node.number == led else "follower")
                        assert all(isinstance(group[name], int) for name in ("term", "commit", "applied")), group
                        assert group["applied"] <= group["commit"], group

        # Leaders may change between two requests.
        eventually("it does", shows, TIMEOUT)
    with claims.claim("quorate status without -o is a table"):
        lines = []

        def shows():
            lines[:] = cluster.status(cluster.nodes[0]).stdout.splitlines()
            equal(len(lines), 1 + 3 * GROUPS)

        eventually("it does", shows, TIMEOUT)
        equal(lines[0].split(), ["group", "node", "role", "term", "leader", "commit", "applied", "address"])


def table(claims, one, two):
    """Lock sessions and the wait queue."""
    with claims.claim("a held lock is refused to other sessions, and the next grant has a higher token"):
        ann, bob = open_session(one, LONG), open_session(two, LONG)
        token = acquire(one, ann, "table", 0)
        equal(acquire(two, ann, "table", 0), token)
        equal(acquire(two, bob, "table", 0), None)
        equal(one.execute_command("LOCK.RELEASE", bob, "table", token), 0)
        equal(one.execute_command("LOCK.RELEASE", ann, "table", token), 1)
        assert acquire(two, bob, "table", 0) > token
        one.execute_command("LOCK.CLOSE", ann)
        one.execute_command("LOCK.CLOSE", bob)
    with claims.claim("the lock of an expired session is granted to the next waiter, and not earlier") as note:
        bob = open_session(two, LONG)

        def held_by_ann():
            start = time.monotonic()
            ann = open_session(one, 1)
            with contextlib.suppress(ResponseError):  # the lease expired before the lock was granted
                acquire(one, ann, "inherited", 0)
                return start

        start = until("it is held", held_by_ann, TIMEOUT)
        assert acquire(two, bob, "inherited", TIMEOUT * 1000)
        waited = time.monotonic() - start
        assert 1 <= waited < 1 + LATE_SECONDS, f"{waited:.2f} s"
        note(f"after {waited:.2f} s")


def lock_command(claims, cluster):
    def run(name, *command, **options):
        process = cluster.locked(name, *command, **options)
        said, _ = process.communicate(timeout=TIMEOUT)
        return process.returncode, said.split()

    with claims.claim("quorate lock passes the lock's name and token to a command, and returns its exit status"):
        status, said = run("command", "sh", "-c", "echo $QUORATE_LOCK $QUORATE_TOKEN; exit 7")
        equal((status, said[0]), (7, "command"))
        assert int(run("command", "sh", "-c", "echo $QUORATE_TOKEN")[1][0]) > int(said[1])
    with claims.claim("quorate lock exits with 3 if the lock is not acquired in time"):
        holder = cluster.locked("command", "sh", "-c", "echo held; sleep 600")
        equal(holder.stdout.readline(), "held\n")
        equal(run("command", "true", wait="300ms")[0], 3)
        holder.terminate()
        holder.wait(TIMEOUT)
        equal(run("command", "true")[0], 0)


def open_session(client, seconds):
    return client.execute_command("LOCK.OPEN", random.getrandbits(63), seconds * 1000)


def acquire(client, session, name, milliseconds):
    return client.execute_command("LOCK.ACQUIRE", session, name, milliseconds)


def first_written_after(writers, moment):
    """Time of the first acknowledgement of a write that was sent after `moment`."""
    ends = [end for writer in writers for began, end in list(writer.acknowledged) if began > moment]
    return min(ends, default=None)


def kill_the_leader(claims, cluster, writers):
    """Kills the leader during writes and while locks are held. Returns the killed node and a running `quorate lock`."""
    leader = cluster.leader()
    one, two = (node.client() for node in cluster.others(leader))
    held = leader.client().lock("held", timeout=LONG)
    assert held.acquire(blocking=False)
    token, grant = held.local.token, fence(one, held)
    ann, bob = open_session(one, LONG), open_session(two, LONG)
    first, line = acquire(one, ann, "line", 0), []
    waiter = threading.Thread(target=lambda: line.append(acquire(two, bob, "line", TIMEOUT * 1000)), daemon=True)
    waiter.start()
    # Runs longer than the lease of 10 s, so that it has to be renewed.
    command = cluster.locked("command", "sh", "-c", "echo held; sleep 14; echo done")
    equal(command.stdout.readline(), "held\n")
    killed = time.monotonic()
    leader.send(signal.SIGKILL)
    leader.ended()
    with claims.claim(f"writes resume within {OUTAGE_SECONDS} s of a kill -9 of the leader") as note:
        went_on = until("a write", lambda: first_written_after(writers, killed), TIMEOUT)
        assert went_on - killed < OUTAGE_SECONDS, f"it took {went_on - killed:.2f} s"
        note(f"it took {went_on - killed:.2f} s")
    with claims.claim("a lock that was held before is still held, with the same token, on the remaining nodes"):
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
    with claims.claim("quorate status shows the killed node as unreachable, and new leaders"):

        def shows():
            view = cluster.view(cluster.others(leader)[0])
            assert view, "it shows nothing"
            shown = next(node for node in view["nodes"] if node["id"] == leader.number)
            equal((shown["reachable"], shown["groups"]), (False, []))
            assert all(group["leader"] not in (None, leader.number) for group in view["groups"]), view

        eventually("it does", shows, TIMEOUT)
    with claims.claim("a client in cluster mode finds the other nodes, and writes to all slots without the killed one"):

        def writes():
            nodes = [ClusterNode(HOST, node.port) for node in cluster.nodes]
            with RedisCluster(startup_nodes=nodes) as client:
                equal({client.incr(f"slot:{number}") for number in range(50)}, {1})
                equal(client.delete(*(f"slot:{number}" for number in range(50))), 50)

        eventually("it does", writes, TIMEOUT)
    return leader, command


def outrun(client):
    """Writes more than a group keeps in its log."""
    for first in range(0, OUTRUN_WRITES, 100):
        with client.pipeline(transaction=False) as pipe:
            for number in range(first, first + 100):
                pipe.set(f"outrun:{{one group}}:{number % 500}", str(number).rjust(OUTRUN_BYTES))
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
            if not view or any(group["leader"] is None for group in view["groups"]):
                return False
            shown = by_number[node.number]["groups"]
            return len(shown) == GROUPS and all(group["applied"] >= aim[group["group"]] for group in shown)

        groups = [group for shown in cluster.view(other)["nodes"] for group in shown["groups"]]
        aim = [max(group["commit"] for group in groups if group["group"] == at) for at in range(GROUPS)]
        until("it has applied what was committed", caught_up, TIMEOUT)
        assert list(node.data.glob("*.snapshot")), "it has no snapshot"
        note(f"{sum(aim)} entries, {time.monotonic() - start:.2f} s after its start")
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
    with claims.claim("three nodes that were killed at once restart and elect leaders") as note:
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
    with claims.claim("with a quorum again, all transactions are decided, and took effect entirely or not at all"):
        cluster.leader()
        until("nothing is in doubt", lambda: cluster.transactions() == {"transactions": [], "unreachable": []}, TIMEOUT)
        assert len(set(others[0].client().mget(keys[1:]))) == 1


def all_of_it(connection, sent):
    """Sends bytes and reads until the node closes the connection."""
    received = b""
    with contextlib.suppress(ConnectionError):  # the node may close before it has read everything
        connection.sendall(sent)
    with contextlib.suppress(ConnectionError):
        while part := connection.recv(4096):
            received += part
    return received


def bad_input(claims, cluster):
    node = cluster.nodes[0]
    good = node.client()
    bad = {
        "garbage": b"\x00\xff\x13\x37 garbage\r\n\r\n\xfe" * 100,
        "a request of a billion parts": b"*1000000000\r\n",
        "a request of minus five parts": b"*-5\r\n$4\r\nPING\r\n",
        "a part of a gigabyte": b"*2\r\n$3\r\nGET\r\n$1073741824\r\n",
        "a part that is longer than it says": b"*1\r\n$2\r\nPING\r\n",
        "a length of four million digits": b"*1\r\n$4" + b"0" * (4 << 20),
    }
    for what, sent in bad.items():
        with claims.claim(f"{what} gets an error and the connection is closed; other clients are served"):
            with node.raw() as connection:
                reply = all_of_it(connection, sent)
            assert b"-ERR Protocol error" in reply, reply
            assert good.set("good", what) and good.get("good") == what.encode()
    with claims.claim("an incomplete request has no effect"):
        half = [node.raw() for _ in range(50)]
        for connection in half:
            connection.sendall(b"*3\r\n$3\r\nSET\r\n$4\r\nhalf\r\n$5\r\nval")
        assert good.ping() and good.get("half") is None
        for connection in half:
            connection.close()
        assert good.ping() and good.get("half") is None
    with claims.claim("an oversized key or value gets an error that states the limit, and the connection stays open"):
        for key, value, limit in (("k" * 1025, "v", "1024"), ("k", b"v" * ((512 << 10) + 1), "524288")):
            reason = refused(ResponseError, lambda: good.set(key, value))
            assert limit in reason, reason
        assert good.ping()
    with claims.claim("an unknown command and a wrong number of arguments get errors that name the command"):
        for command, named in ((("MONITOR",), "monitor"), (("GET",), "'get'"), (("INCR", "good"), "integer")):
            reason = refused(ResponseError, lambda: good.execute_command(*command))
            assert named in reason.lower(), reason
    with claims.claim("garbage on the ports for peers has no effect"):
        for sent in (b"\xff" * 4096, b"quorate", b"quorate\x01" + b"\xff" * 24, b"GET / HTTP/1.1\r\n\r\n"):
            for port in cluster.peer_ports:
                with socket.create_connection((HOST, port), timeout=TIMEOUT) as connection:
                    connection.sendall(sent)
        assert good.set("good", "still") and cluster.leader()
    with claims.claim("all nodes are still running, each with less than 512 MiB") as note:
        assert all(node.runs() for node in cluster.nodes)
        resident = [node.resident_mib() for node in cluster.nodes]
        assert max(resident) < 512, resident
        note("resident " + ", ".join(f"{mib} MiB" for mib in resident))


def shutdown(claims, cluster):
    with claims.claim("SIGTERM stops each node with exit status 0"):
        for node in cluster.nodes:
            node.send(signal.SIGTERM)
        equal([node.ended() for node in cluster.nodes], [0, 0, 0])


def everything(claims, cluster, only_locks):
    with claims.claim("three processes elect a leader") as note:
        start = time.monotonic()
        cluster.leader()
        note(f"after {time.monotonic() - start:.2f} s")
    status(claims, cluster)
    one, two = (node.client() for node in cluster.others(cluster.leader()))
    locks(claims, one, two)
    scripts(claims, one, two)
    tokens(claims, cluster.nodes)
    if only_locks:
        return
    expiry(claims, one, two)
    transactions(claims, one, two)
    groups(claims, one, two)
    table(claims, one, two)
    lock_command(claims, cluster)
    protocols(claims, cluster.nodes[0])
    channels(claims, cluster.nodes)
    sentinel(claims, cluster.nodes)

    writers = [Writer(node) for node in cluster.nodes]
    for writer in writers:
        writer.start()
    until("every node acknowledges writes", lambda: all(len(w.acknowledged) > 50 for w in writers), TIMEOUT)
    killed, command = kill_the_leader(claims, cluster, writers)
    restart(claims, cluster, killed)
    with claims.claim("quorate lock kept its lock during the kill, and its command completed"):
        equal((command.communicate(timeout=TIMEOUT)[0], command.returncode), ("done\n", 0))
    kill_all(claims, cluster, writers)
    bank(claims, cluster)
    without_a_quorum(claims, cluster)
    bad_input(claims, cluster)
    shutdown(claims, cluster)


def clients(claims, binary, directory, only_locks=False):
    with Cluster(binary, directory) as cluster:
        everything(claims, cluster, only_locks)


def main():
    parts = {
        "dev": dev,
        "members": members,
        "addresses": addresses,
        "healing": healing,
        "bootstrap": bootstrap,
        "monitoring": monitoring,
        "recover": recover,
        "backup": backup,
        "config": config,
        "formats": formats,
        "full-disk": full_disk,
        "replies": replies,
        "libraries": libraries,
        "elections": elections,
        "fencing": fencing,
        "recipes": recipes,
        "jobs": jobs,
        "barrier": barrier,
        "sagas": sagas,
        "security": security,
        "stores": stores,
        "clients": clients,
        "locks": functools.partial(clients, only_locks=True),
        "distance": distance,
        "costs": costs,
        "tenants": tenants,
        "page": page,
        "dask": functools.partial(jobs, options=["--dask"]),
        "late-writes": functools.partial(fencing, holders=1000),
        "client-libraries": client_libraries,
        "redis-py": redis_py,
    }
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary", type=pathlib.Path, help="the quorate binary")
    only = "one part; `locks` is the part of `clients` for other redis-py versions, `dask` is `jobs` on Dask,"
    only += " `late-writes` is a long `fencing`, `stores`, `distance` and `tenants` take minutes, `page` needs chromium, `costs` strace, and `client-libraries` and `redis-py` what `.ci/deep` installs"
    parser.add_argument("--only", choices=[*parts, "service"], help=only)
    parser.add_argument("--repeat", type=int, default=1, help="number of times that each part runs")
    parser.add_argument("--package", type=pathlib.Path, help="the Debian package, for `service`")
    parser.add_argument("--system", type=pathlib.Path, help="a directory with Debian and systemd, for `service`")
    arguments = parser.parse_args()
    binary = str(arguments.binary.resolve())
    if arguments.only == "service" and not (arguments.package and arguments.system):
        parser.error("`service` needs --package and --system")
    if arguments.package:
        parts["service"] = functools.partial(service, package=arguments.package, system=arguments.system)
    long = ("locks", "stores", "distance", "costs", "tenants", "page", "dask", "late-writes", "client-libraries", "redis-py")
    names = [arguments.only] if arguments.only else [name for name in parts if name not in long]

    def too_long(*_):
        raise SystemExit(f"e2e: stopped after the time limit of {LIMIT_SECONDS} s for each part")

    signal.signal(signal.SIGALRM, too_long)
    signal.signal(signal.SIGTERM, too_long)
    print(f"redis-py {redis.__version__}, {binary}")
    claims = Claims()
    for name in names * arguments.repeat:
        signal.alarm(LIMIT_SECONDS)
        failed = claims.failed
        with tempfile.TemporaryDirectory(prefix="quorate-e2e-") as directory:
            try:
                parts[name](claims, binary, pathlib.Path(directory))
            except Exception as error:  # a step between two claims failed, so the others cannot run
                claims.failed += 1
                print(f"FAILED  {name} stopped between two claims: {type(error).__name__}: {error}")
            if claims.failed > failed:
                for log in sorted(pathlib.Path(directory).rglob("node-*.log")):
                    print(f"-- {log.name}:\n{log.read_text(errors='replace')[:LOG_BYTES]}")
    for skipped in claims.skipped:
        print(f"SKIPPED {skipped}")
    print(f"{claims.passed} passed, {claims.failed} failed")
    return 1 if claims.failed or not claims.passed else 0


if __name__ == "__main__":
    sys.exit(main())
