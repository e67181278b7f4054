"""Locks on a healthy cluster: redis-py's, those of sessions, and `quorate lock`."""

import asyncio
import concurrent.futures
import contextlib
import random
import threading
import time

import redis
import redis.asyncio
from redis.exceptions import LockNotOwnedError, NoScriptError, ResponseError
from redis.lock import Lock

from claims import equal, refused, until
from cluster import HOST, TIMEOUT

# Maximum delay of an expiry or timeout on a busy machine.
LATE_SECONDS = 20
# Lock duration that never expires during a claim.
LONG = 600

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
            async with redis.asyncio.Redis(
                host=HOST, port=one.connection_pool.connection_kwargs["port"]
            ) as client:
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
    with claim("scripts of 16 clients count together, on two keys"):
        count = one.register_script(COUNT)

        def hit(client):
            with contextlib.suppress(redis.exceptions.TryAgainError):  # nothing was changed
                return count(["hits", "all"], [1], client=client)

        with concurrent.futures.ThreadPoolExecutor(16) as clients:
            hits = list(
                clients.map(lambda at: until("a hit", lambda: hit((one, two)[at % 2]), TIMEOUT), range(200))
            )
        equal(sorted(hits), list(range(1, 201)))
        equal((two.get("hits"), one.get("all")), (b"200", b"200"))


def tokens(claims, nodes):
    with claims.claim(
        "fencing tokens rise with each acquisition through any node, and a lock has one holder"
    ) as note:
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
    with claims.claim(
        "the lock of an expired session is granted to the next waiter, and not earlier"
    ) as note:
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

    with claims.claim(
        "quorate lock passes the lock's name and token to a command, and returns its exit status"
    ):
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
