"""`quorate lock --on` keeps a lock on three independent stores."""

import functools
import os
import random
import signal
import time

import pytest

from cluster import LOOPBACK, Server, repeating, until
from databases import start_redis
from server.actions import LONG_SECONDS, lock_command
from server.link import Link

# A lease that expires during a test.
SHORT_SECONDS = 5
# A Redis server needs these options to keep its part of a lock.
DURABLE = ["--appendonly", "yes", "--appendfsync", "always"]
# Exit statuses of `quorate lock`.
NOT_ACQUIRED = 3
LOST = 4


@pytest.fixture(params=["quorate", "redis-server", pytest.param("valkey-server", marks=pytest.mark.release)])
def new_store(request, cluster):
    def start_quorate():
        node = cluster.add(Server)
        cluster.quorate("init", *node.location)
        node.serve("--data", node.data)
        node.wait_until_serving()
        return node

    if request.param == "quorate":
        return start_quorate
    return lambda: start_redis(cluster, *DURABLE, program=request.param)


@pytest.fixture
def stores(new_store):
    return [new_store() for _ in range(3)]


def lock(cluster, script, ttl=LONG_SECONDS, wait=LONG_SECONDS, through=None):
    urls = ",".join(f"redis://{LOOPBACK}:{store.port}" for store in through or cluster.nodes)
    return lock_command(cluster, "job", script, "--on", urls, "--ttl", f"{ttl}s", "--wait", f"{wait}s")


def token_of(holder):
    """The first line that is no warning."""
    return int(next(filter(str.isdigit, iter(holder.line, None))))


def hold(cluster, **options):
    """Returns a process that holds the lock, and its token."""
    holder = lock(cluster, "echo $QUORATE_TOKEN; sleep 600", **options)
    return holder, token_of(holder)


def next_token(cluster, **options):
    holder = lock(cluster, "echo $QUORATE_TOKEN", **options)
    assert holder.wait() == 0
    return token_of(holder)


def restart(cluster, *stores):
    cluster.kill(*stores)
    for store in stores:
        store.start()
        store.wait_until_serving()


def test_command_gets_rising_tokens_and_returns_its_status(cluster, stores):
    assert lock(cluster, "echo $QUORATE_LOCK $QUORATE_TOKEN; exit 7").result() == (7, "job 1\n")
    assert [next_token(cluster) for _ in range(3)] == [2, 3, 4]


def test_lock_outlasts_a_restart_of_all_stores_and_passes_to_a_waiter(cluster, stores):
    holder, token = hold(cluster)
    restart(cluster, *stores)
    waiter = lock(cluster, "echo $QUORATE_TOKEN")
    impatient = lock(cluster, "true", wait=0)
    assert impatient.wait() == NOT_ACQUIRED

    holder.terminate()
    assert token_of(waiter) == token + 1


def test_lock_is_renewed_without_a_killed_store(cluster, stores):
    holder = lock(cluster, f"echo held; sleep {SHORT_SECONDS + 2}; read _", ttl=SHORT_SECONDS)
    assert holder.line() == "held"
    stores[0].kill()
    assert lock(cluster, "true", wait=0).wait() == NOT_ACQUIRED

    holder.stdin.write(b"\n")
    assert holder.wait() == 0


def test_hung_store_does_not_stop_the_others(cluster, stores):
    stores[0].pause()
    assert next_token(cluster) < next_token(cluster)


def test_lost_store_is_replaced_after_a_grant_without_it(cluster, stores, new_store):
    next_token(cluster)
    stores.pop(0).kill()
    token = next_token(cluster, through=stores)
    assert next_token(cluster, through=[new_store(), *stores]) == token + 1


def test_holder_without_a_majority_stops_its_command(cluster, stores):
    links = [Link(cluster, store.port) for store in stores]
    holder, token = hold(cluster, ttl=SHORT_SECONDS, through=links)
    for link in links[:2]:
        link.is_cut = True

    assert next_token(cluster) == token + 1
    assert holder.wait() == LOST


def test_holder_that_was_paused_past_its_lease_is_stopped(cluster, stores):
    began = time.monotonic()
    holder = lock(cluster, "echo $QUORATE_TOKEN $PPID $$; sleep 600", ttl=SHORT_SECONDS)
    token, *children = map(int, holder.line().split())
    processes = [holder.pid, *children]
    for process in processes:
        os.kill(process, signal.SIGSTOP)

    try:
        assert next_token(cluster) == token + 1
        assert time.monotonic() - began >= SHORT_SECONDS
    finally:
        for process in reversed(processes):
            os.kill(process, signal.SIGCONT)
    assert holder.wait() == LOST


def test_lock_has_one_holder_while_stores_are_killed_paused_and_cut_off(cluster, stores, tmp_path, seed):
    rng = random.Random(seed)
    routes = [[Link(cluster, store.port) for store in stores] for _ in range(3)]
    grants = tmp_path / "grants"
    grants.touch()

    def compete(links):
        script = "echo $QUORATE_TOKEN >>grants; sleep 0.1; echo out >>grants"
        lock(cluster, script, ttl=SHORT_SECONDS, through=links).wait()

    with repeating(*(functools.partial(compete, links) for links in routes)):
        for _ in range(8):
            restart(cluster, rng.choice(stores))

            store = rng.choice(stores)
            store.pause()
            time.sleep(rng.random())
            store.resume()

            link = rng.choice(rng.choice(routes))
            link.is_cut = True
            time.sleep(rng.random())
            link.is_cut = False
        until(lambda: grants.read_text().count("out") > 10)

    lines = grants.read_text().split()
    assert set(lines[1::2]) == {"out"}
    assert lines[::2] == sorted(set(lines[::2]), key=int)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("appendonly", "no"),
        ("appendfsync", "everysec"),
        ("no-appendfsync-on-rewrite", "yes"),
        ("maxmemory-policy", "allkeys-lru"),
    ],
)
def test_store_that_can_forget_is_refused_before_any_write(cluster, setting, value):
    durable = [start_redis(cluster, *DURABLE) for _ in range(2)]
    forgetful = start_redis(cluster, *DURABLE, f"--{setting}", value)

    status, output = lock(cluster, "true").result()
    assert status == 1
    assert f"{forgetful.port}: it can forget" in output
    assert setting in output
    assert durable[0].client().dbsize() == 0


def test_stores_that_restart_without_their_log_keep_no_lock(cluster):
    stores = [start_redis(cluster, *DURABLE) for _ in range(3)]
    holder, _ = hold(cluster, ttl=SHORT_SECONDS)
    for store in stores:
        store.command += ["--appendonly", "no"]
    restart(cluster, *stores)

    assert holder.wait() == LOST
    assert [store.client().dbsize() for store in stores] == [0, 0, 0]


def test_store_may_withhold_its_settings(cluster):
    start_redis(cluster, *DURABLE, "--rename-command", "CONFIG", "")
    assert next_token(cluster) == 1
