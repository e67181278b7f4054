"""Libraries that expect a Redis server: locks, rate limits and job queues, unmodified."""

import operator
import pathlib
import subprocess
import sys
import threading


from claims import equal
from cluster import HOST, Cluster

LEASE_SECONDS = 60


def libraries(claims, binary, directory):
    with Cluster(binary, directory) as cluster:
        cluster.leader()
        locks(claims, *cluster.nodes[:2])
        limits(claims, cluster.nodes[0])
        jobs(claims, *cluster.nodes[:2])


def redis_py(claims, binary, directory):
    """Runs tests of redis-py itself, which has to be imported from its source package."""
    import redis

    with Cluster(binary, directory) as cluster:
        cluster.leader()
        for tests in "tests/test_lock.py", "tests/test_asyncio/test_lock.py":
            with claims.claim(f"{tests} of redis-py passes"):
                command = [
                    sys.executable,
                    "-m",
                    "pytest",
                    "-q",
                    tests,
                    f"--redis-url=redis://{HOST}:{cluster.nodes[0].port}/9",
                ]
                equal(subprocess.run(command, cwd=pathlib.Path(redis.__file__).parents[1]).returncode, 0)


def locks(claims, one, two):
    import portalocker
    import redis_lock

    with claims.claim("python-redis-lock wakes a client of another node when the lock is released"):
        held = redis_lock.Lock(one.client(), "library", expire=LEASE_SECONDS, auto_renewal=True)
        waiting = redis_lock.Lock(two.client(), "library", expire=LEASE_SECONDS)
        assert held.acquire(blocking=False) and not waiting.acquire(blocking=False)
        threading.Timer(0.2, held.release).start()
        assert waiting.acquire(timeout=LEASE_SECONDS / 2)
        waiting.release()
    with claims.claim("portalocker locks a channel"):
        held = portalocker.RedisLock("channel", connection=one.client())
        held.acquire()
        try:
            portalocker.RedisLock("channel", connection=one.client(), timeout=0.2).acquire()
            raise AssertionError("two clients hold the lock")
        except portalocker.AlreadyLocked:
            held.release()


def limits(claims, node):
    import limits

    with claims.claim("limits allows three of five requests, in fixed and in moving windows"):
        storage = limits.storage.storage_from_string(f"redis://{HOST}:{node.port}")
        for strategy in limits.strategies.STRATEGIES.values():
            limiter = strategy(storage)
            allowed = [limiter.hit(limits.parse("3/hour"), strategy.__name__) for _ in range(5)]
            equal(allowed, [True, True, True, False, False])


def jobs(claims, one, two):
    import huey
    import rq

    with claims.claim("RQ returns the result of a job that a worker did at another node"):
        job = rq.Queue(connection=one.client()).enqueue(operator.mul, 6, 7)
        worker = rq.SimpleWorker(["default"], connection=two.client())
        worker.work(burst=True, logging_level="ERROR")
        job.refresh()
        equal(job.return_value(), 42)
    with claims.claim("huey does a job once, by its priority"):
        queue = huey.PriorityRedisHuey("jobs", url=f"redis://{HOST}:{one.port}")
        add = queue.task()(operator.add)
        late, urgent = add(1, 2, priority=1), add(3, 4, priority=5)
        queue.execute(queue.dequeue())
        equal((late(), urgent()), (None, 7))
        queue.execute(queue.dequeue())
        equal((late(), queue.dequeue()), (3, None))
