"""Client libraries for Python. `test_client_libraries.py` describes what the programs of this folder do."""

import asyncio
import sys
import threading

LEASE_SECONDS, SHORT_SECONDS = 60, 0.05
EXTEND = (
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return"
    " redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0"
)
RELEASE = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"

library, *nodes = sys.argv[1:]
servers = [(node.split(":")[0], int(node.split(":")[1])) for node in nodes]
url = f"redis://{nodes[0]}"


def lock_class(connect):
    """The lock and other features of redis-py and valkey-py, which have the same interface."""
    client, other = connect(), connect()
    lock = client.lock(library, LEASE_SECONDS)
    assert lock.acquire(blocking=False) and not other.lock(library, LEASE_SECONDS).acquire(blocking=False)
    assert other.lock(f"{library}:short", SHORT_SECONDS).acquire()
    assert client.lock(f"{library}:short", SHORT_SECONDS).acquire(blocking_timeout=10)

    number, elements = f"{library}:number", f"{library}:list"
    assert list(client.pipeline().set(number, 1).incr(number).execute()) == [True, 2]
    threading.Timer(0.1, other.rpush, [elements, "element"]).start()
    assert list(client.blpop([elements], 10)) == [elements.encode(), b"element"]
    subscriber = other.pubsub(ignore_subscribe_messages=True)
    subscriber.subscribe(library)
    subscriber.get_message(timeout=1)
    client.publish(library, "hello")
    assert subscriber.get_message(timeout=10)["data"] == b"hello"
    return lambda: lock.extend(LEASE_SECONDS, replace_ttl=True), lock.release


def redis_cluster():
    from redis.cluster import ClusterNode, RedisCluster

    return lock_class(lambda: RedisCluster(startup_nodes=[ClusterNode(*server) for server in servers]))


def redis_sentinel():
    from redis.sentinel import Sentinel

    return lock_class(lambda: Sentinel(servers).master_for("mymaster"))


def redis_asyncio():
    import redis.asyncio

    loop = asyncio.new_event_loop()
    lock = redis.asyncio.RedisCluster(*servers[0]).lock(library, LEASE_SECONDS)
    assert loop.run_until_complete(lock.acquire())
    return lambda: loop.run_until_complete(lock.reacquire()), lambda: loop.run_until_complete(lock.release())


def valkey():
    import valkey

    return lock_class(lambda: valkey.Valkey(*servers[0]))


def valkey_cluster():
    from valkey.cluster import ClusterNode, ValkeyCluster

    return lock_class(lambda: ValkeyCluster(startup_nodes=[ClusterNode(*server) for server in servers]))


def valkey_sentinel():
    from valkey.sentinel import Sentinel

    return lock_class(lambda: Sentinel(servers).master_for("mymaster"))


def glide():
    import glide_sync

    addresses = [glide_sync.NodeAddress(*server) for server in servers]
    # By default, it waits 250 ms for a reply. Tests run on busy machines.
    configuration = glide_sync.GlideClusterClientConfiguration(addresses, request_timeout=5000)
    client = glide_sync.GlideClusterClient.create(configuration)
    free = glide_sync.ConditionalChange.ONLY_IF_DOES_NOT_EXIST
    lease = glide_sync.ExpirySet(glide_sync.ExpiryType.SEC, LEASE_SECONDS)
    assert client.set(library, "mine", free, lease) and not client.set(library, "theirs", free, lease)
    extend, release = glide_sync.Script(EXTEND), glide_sync.Script(RELEASE)

    def call(script, *arguments):
        assert client.invoke_script(script, [library], ["mine", *arguments]) == 1, "the lock is lost"

    return lambda: call(extend, str(1000 * LEASE_SECONDS)), lambda: call(release)


def redlock_py():
    import redlock

    hour = 3_600_000  # it has no extension
    locks, others = (
        redlock.Redlock([{"host": servers[0][0], "port": servers[0][1]}], retry_count=1) for _ in range(2)
    )
    lock = locks.lock(library, hour)
    assert lock and not others.lock(library, hour)

    def extend():
        assert locks.servers[0].get(library) == lock.key, "the lock is lost"
        short = locks.lock(f"{library}:short", 1000)
        assert short
        locks.unlock(short)

    return extend, lambda: locks.unlock(lock)


def pottery():
    import pottery
    import redis

    masters = {redis.Redis(*servers[0])}
    lock, other = (
        pottery.Redlock(key=library, masters=masters, auto_release_time=LEASE_SECONDS) for _ in range(2)
    )
    lock.num_extensions = float("inf")
    assert lock.acquire(blocking=False) and not other.acquire(blocking=False)
    return lock.extend, lock.release


def tooz():
    from tooz import coordination

    others = "".join(f"&sentinel_fallback={node}" for node in nodes[1:])
    member, other = (
        coordination.get_coordinator(f"{url}?sentinel=mymaster{others}", name) for name in (b"one", b"two")
    )
    member.start()
    other.start()
    member.create_group(b"group").get()
    for one in (member, other):
        one.join_group(b"group").get()
    assert member.get_members(b"group").get() == {b"one", b"two"}
    lock = member.get_lock(library.encode())
    assert lock.acquire(blocking=False) and not other.get_lock(library.encode()).acquire(blocking=False)

    def extend():
        assert lock.heartbeat(), "the lock is lost"

    return extend, lock.release


def django_redis():
    import django
    from django.conf import settings

    options = {"SENTINELS": servers, "CLIENT_CLASS": "django_redis.client.SentinelClient"}
    cache = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": "redis://mymaster/1", "OPTIONS": options}
    settings.configure(
        CACHES={"default": cache},
        DJANGO_REDIS_CONNECTION_FACTORY="django_redis.pool.SentinelConnectionFactory",
    )
    django.setup()
    from django.core.cache import cache

    cache.set_many({"page:1": "one", "page:2": "two"}, timeout=60)
    assert cache.get_many(["page:1", "page:2"]) == {"page:1": "one", "page:2": "two"}
    assert cache.delete_pattern("page:*") == 2
    lock = cache.lock(library, timeout=LEASE_SECONDS)
    assert lock.acquire(blocking=False) and not cache.lock(library, timeout=LEASE_SECONDS).acquire(
        blocking=False
    )
    return lambda: lock.extend(LEASE_SECONDS, replace_ttl=True), lock.release


def celery():
    """A task for each extension."""
    from celery import Celery
    from celery.contrib.testing.worker import start_worker
    from celery_once import AlreadyQueued, QueueOnce

    sentinels = ";".join(f"sentinel://{node}" for node in nodes)
    options = {"master_name": "mymaster"}
    app = Celery(library, broker=sentinels, backend=sentinels, task_default_queue=library)
    app.conf.update(broker_transport_options=options, result_backend_transport_options=options)
    app.conf.ONCE = {"backend": "celery_once.backends.Redis", "settings": {"url": url, "default_timeout": 60}}

    @app.task(name="multiply")
    def multiply(one, two):
        return one * two

    @app.task(name="once", base=QueueOnce)
    def once():
        pass

    once.delay()
    try:
        once.delay()
        raise AssertionError("the task is queued twice")
    except AlreadyQueued:
        pass
    worker = start_worker(app, perform_ping_check=False, pool="threads", loglevel="ERROR")
    worker.__enter__()

    def extend():
        assert multiply.delay(6, 7).get(timeout=10) == 42

    return extend, lambda: worker.__exit__(None, None, None)


def redbeat():
    """A tick of the scheduler for each extension."""
    from types import SimpleNamespace

    from celery import Celery
    from celery.schedules import schedule
    from redbeat import RedBeatScheduler, RedBeatSchedulerEntry
    from redbeat.schedulers import acquire_distributed_beat_lock

    settings = {
        "redbeat_redis_url": url,
        "redbeat_lock_timeout": LEASE_SECONDS,
        "task_default_queue": library,
    }
    app = Celery(library, broker=url, **settings)
    RedBeatSchedulerEntry("entry", "task", schedule(run_every=0.01), app=app).save()
    scheduler = RedBeatScheduler(app=app, lazy=True)
    acquire_distributed_beat_lock(SimpleNamespace(scheduler=scheduler))
    return scheduler.tick, scheduler.close


LIBRARIES = {
    "redis-py, cluster": redis_cluster,
    "redis-py, sentinel": redis_sentinel,
    "redis-py asyncio, cluster": redis_asyncio,
    "valkey-py": valkey,
    "valkey-py, cluster": valkey_cluster,
    "valkey-py, sentinel": valkey_sentinel,
    "valkey-glide, cluster": glide,
    "redlock-py": redlock_py,
    "pottery": pottery,
    "tooz, sentinel": tooz,
    "django-redis, sentinel": django_redis,
    "celery, sentinel": celery,
    "celery-redbeat": redbeat,
}


def main():
    extend, release = LIBRARIES[library]()
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    while not ended.wait(0.02):
        try:
            extend()
            print("extended", flush=True)
        except Exception as error:  # the node may be down
            print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
    release()


if __name__ == "__main__":
    main()
