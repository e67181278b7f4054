"""Transactions, channels and the status of a healthy cluster."""

from redis.exceptions import WatchError
from redis.sentinel import Sentinel

from basics.locks import LONG
from claims import equal, eventually, refused
from cluster import HOST, TIMEOUT

# Digest of node-redlock's script that acquires several locks.
CREATE_ALL = "96da70f7716f27d278a5218544df37fd8b0a5e4c"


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


def many_keys(claims, one, two):
    keys = [f"spread:{number}" for number in range(40)]
    with claims.claim("MSET writes many keys at once, MGET reads them, and DEL and EXISTS count them"):
        assert one.mset({key: number for number, key in enumerate(keys)})
        equal(two.mget(keys), [b"%d" % number for number in range(40)])
        equal([two.exists(*keys), one.delete(*keys[:30]), two.exists(*keys)], [40, 30, 10])
    with claims.claim("MULTI and EXEC on many keys take effect together and answer in order"):
        with one.pipeline(transaction=True) as pipe:
            for key in keys:
                pipe.incrby(key, 7)
            replies = pipe.mget(keys).execute()
        equal(replies[:-1], [7] * 30 + [7 + number for number in range(30, 40)])
        equal(replies[-1], [b"%d" % reply for reply in replies[:-1]])
    with claims.claim("EXEC on many keys does nothing when one watched key was changed"):
        for changed in keys[:8]:
            with one.pipeline() as pipe:
                pipe.watch(*keys)
                two.set(changed, 0)
                pipe.multi()
                for key in keys:
                    pipe.delete(key)
                refused(WatchError, pipe.execute)
        equal(two.exists(*keys), 40)
    with claims.claim("a script takes several locks inside MULTI"):
        with one.pipeline(transaction=True) as pipe:
            pipe.evalsha(CREATE_ALL, 2, "lock:a", "lock:b", "mine", 1000 * LONG)
            equal(pipe.set("elsewhere", 1).execute(), [2, True])
    with claims.claim("a script takes all of its locks or none"):
        equal(two.evalsha(CREATE_ALL, 40, *(f"lock:{key}" for key in keys), "mine", 60_000), 40)
        equal(one.evalsha(CREATE_ALL, 3, "lock:free", "lock:free:2", "lock:spread:7", "mine", 60_000), 0)
        equal(one.exists("lock:free", "lock:free:2"), 0)
    with claims.claim("DBSIZE counts the keys that another node has written"):
        before = one.dbsize()
        one.mset({f"counted:{number}": 1 for number in range(20)})
        equal(two.dbsize(), before + 20)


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
    with claims.claim("quorate status -o json lists the leader, and role and progress of each node"):

        def shows():
            leader = cluster.leader()
            for source in cluster.nodes:
                view = cluster.view(source)
                assert view, "it shows nothing"
                equal(
                    sorted(view),
                    [
                        "differing_states",
                        "diverged_nodes",
                        "leader",
                        "nodes",
                        "other_clusters",
                        "other_histories",
                        "problems",
                        "redundancy",
                        "refuses_data",
                        "stalls",
                        "version",
                    ],
                )
                equal(view["leader"], leader.number)
                equal([node["id"] for node in view["nodes"]], [1, 2, 3])
                for node, shown in zip(cluster.nodes, view["nodes"]):
                    equal(sorted(shown), ["address", "data_lost", "disk", "id", "log", "reachable"])
                    equal((shown["address"], shown["reachable"]), (f"{HOST}:{node.port}", True))
                    log = shown["log"]
                    equal(sorted(log), ["applied", "commit", "leader", "role", "term"])
                    equal(log["role"], "leader" if node is leader else "follower")
                    assert all(isinstance(log[name], int) for name in ("term", "commit", "applied")), log
                    assert log["applied"] <= log["commit"], log

        # The leader may change between two requests.
        eventually("it does", shows, TIMEOUT)
    with claims.claim("quorate status without -o is a table"):
        lines = []

        def shows():
            lines[:] = cluster.status(cluster.nodes[0]).stdout.splitlines()
            equal(len(lines), 1 + len(cluster.nodes))

        eventually("it does", shows, TIMEOUT)
        equal(lines[0].split(), ["node", "role", "term", "leader", "commit", "applied", "address"])
