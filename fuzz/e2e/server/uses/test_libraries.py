"""Python libraries that expect a Redis server: locks, rate limits and job queues, unmodified."""

import operator
import sys
import threading

import huey
import limits
import portalocker
import pytest
import redis_lock
import rq

from cluster import until
from server.actions import LONG_SECONDS

pytestmark = pytest.mark.smoke


def test_python_redis_lock_wakes_a_client_of_another_node(one, two):
    held = redis_lock.Lock(one, "lock", expire=LONG_SECONDS, auto_renewal=True)
    waiting = redis_lock.Lock(two, "lock", expire=LONG_SECONDS)
    assert held.acquire(blocking=False)
    assert not waiting.acquire(blocking=False)

    threading.Timer(0.2, held.release).start()
    assert waiting.acquire()
    waiting.release()


def test_portalocker_locks_a_channel(one):
    with portalocker.RedisLock("channel", connection=one), pytest.raises(portalocker.AlreadyLocked):
        portalocker.RedisLock("channel", connection=one, timeout=0.2).acquire()


@pytest.mark.parametrize("strategy", limits.strategies.STRATEGIES)
def test_limits_allows_three_of_five_requests(healthy, strategy):
    storage = limits.storage.storage_from_string(f"redis://{healthy.nodes[0].address}")
    limiter = limits.strategies.STRATEGIES[strategy](storage)
    assert [limiter.hit(limits.parse("3/hour"), strategy) for _ in range(5)] == [True] * 3 + [False] * 2


def test_rq_returns_the_result_of_a_worker_at_another_node(healthy, cluster, one):
    job = rq.Queue(connection=one).enqueue(operator.mul, 6, 7)
    url = f"redis://{healthy.nodes[0].address}"
    cluster.spawn(sys.executable, "-m", "rq.cli", "worker", "--burst", "--url", url)
    assert until(lambda: job.return_value(refresh=True)) == 42


def test_huey_does_each_job_once_by_its_priority(healthy):
    queue = huey.PriorityRedisHuey("jobs", url=f"redis://{healthy.nodes[0].address}")
    add = queue.task()(operator.add)
    late = add(1, 2, priority=1)
    urgent = add(3, 4, priority=5)

    queue.execute(queue.dequeue())
    assert (late(), urgent()) == (None, 7)
    queue.execute(queue.dequeue())
    assert (late(), queue.dequeue()) == (3, None)
