"""The golden data directories and backups. docs/internals/reference/wire-format.md says how to add a version.

Each file has data of all kinds, one half in snapshots and the other one in the log. The JSON file beside it
has requests and their replies. The folder `refused` has earlier formats. No file is ever rewritten.
"""

import json
import sys
import tarfile
import tempfile
from pathlib import Path

from cluster import ROOT, Cluster, Server, until
from server.actions import restore

GOLDEN = ROOT / "adapters/server/golden"
# Longest lease of a lock session. The time of a cluster stops with its nodes.
LEASE = 86_400_000


def extract(archive, directory):
    with tarfile.open(archive) as files:
        files.extractall(directory)


def start_from(cluster, file):
    if file.suffix == ".backup":
        return restore(cluster, file)

    node = cluster.add(Server)
    extract(file, node.data)
    node.serve(*node.location)
    node.wait_until_serving()
    return node


def exchanges(node, requests):
    """Pairs each request with its reply, as JSON has them."""
    client = node.client(protocol=2, decode_responses=True, encoding="latin-1", single_connection_client=True)
    client.response_callbacks.clear()
    return [[request, client.execute_command(*request)] for request in requests]


def fill(node, part):
    """Writes data of all kinds. Returns requests whose replies show them."""
    client = node.client()
    number = len(part)
    run = client.execute_command

    client.mset({f"{part}:all:{at}": part for at in range(10)})
    client.set(f"{part}:leased", "value", px=LEASE)
    client.set(f"{part}:lock", "holder", px=LEASE, nx=True)
    client.incrby(f"{part}:counter", 42)
    client.hset(f"{part}:hash", mapping={"text": "größer", "number": -7, "bytes": b"\xff\x00"})
    client.rpush(f"{part}:list", "a", "b", 300)
    client.sadd(f"{part}:set", "a", 1, 2)
    client.zadd(f"{part}:sorted", {"a": 1.5, "b": -1})
    client.xadd(f"{part}:stream", {"field": "value"}, id="1-2")
    client.rpush(f"{part}:moving", "element")
    client.lmove(f"{part}:moving", f"{part}:moved")
    client.restore(f"{part}:copy", 0, client.dump(f"{part}:hash"), replace=True)
    client.publish("news", part)
    client.acl_setuser(part, enabled=True, passwords=["+secret"], keys=[f"{part}:*"], categories=["+@read"])

    holder, waiter = (run("LOCK.OPEN", number * 10 + at, LEASE) for at in range(2))
    token = run("LOCK.ACQUIRE", holder, f"{part}-lock", 0, "VALUE", "address")
    run("LOCK.ACQUIRE", holder, f"{part}-shared", 0, "SHARED", "DELAY", 1000)
    run("LOCK.ACQUIRE", holder, f"{part}-semaphore", 0, "LIMIT", 2)
    node.send("LOCK.ACQUIRE", waiter, f"{part}-lock")
    until(lambda: run("LOCK.LIST", f"{part}-lock")[0][3] == 1)

    steps = ["STEP", f"{part}-seats", "seat 9", "PIVOT", "STEP", f"{part}-cars", "car 4"]
    run("SAGA.START", f"{part}-saga", "TIMEOUT", LEASE, *steps)
    _, _, _, step, *_ = run("SAGA.CLAIM", f"{part}-seats", "worker", LEASE)
    run("SAGA.DONE", f"{part}-saga", step, "booked")

    return [
        ["MGET", *(f"{part}:all:{at}" for at in range(10)), f"{part}:counter"],
        ["PERSIST", f"{part}:leased"],
        ["FENCE", f"{part}:lock"],
        ["HMGET", f"{part}:hash", "text", "number", "bytes"],
        ["HGET", f"{part}:copy", "text"],
        ["LRANGE", f"{part}:list", 0, -1],
        ["SMEMBERS", f"{part}:set"],
        ["ZRANGE", f"{part}:sorted", 0, -1, "WITHSCORES"],
        ["XRANGE", f"{part}:stream", "-", "+"],
        ["LRANGE", f"{part}:moved", 0, -1],
        ["SAGA.GET", f"{part}-saga"],
        ["LOCK.OPEN", number * 10, LEASE],
        ["LOCK.ACQUIRE", holder, f"{part}-lock", 0],
        ["LOCK.ACQUIRE", holder, f"{part}-shared", 0, "SHARED"],
        ["LOCK.ACQUIRE", holder, f"{part}-semaphore", 0, "LIMIT", 2],
        # The next one in the queue gets it.
        ["LOCK.RELEASE", holder, f"{part}-lock", token],
        ["SET", f"{part}-lock", "other", "NX"],
        ["ACL", "GETUSER", part],
        ["AUTH", part, "secret"],
        ["GET", f"{part}:counter"],
        ["AUTH", "default", ""],
    ]


def anonymous(entry):
    if entry.name.endswith((".spare", ".new", "reserve")):
        return None  # only keeps space

    entry.uid = entry.gid = entry.mtime = 0
    entry.uname = entry.gname = ""
    return entry


def freeze(cluster, version):
    """Writes the golden files of a version."""
    first = cluster.add(Server)
    cluster.quorate("init", *first.location)
    first.serve("--data", first.data)
    first.wait_until_serving()
    requests = fill(first, "snapshot")
    first.quorate("backup", "first.backup")

    second = restore(cluster, "first.backup")
    requests += fill(second, "log")
    second.quorate("backup", GOLDEN / f"{version}.backup")
    second.kill()
    archive = GOLDEN / f"{version}.tar.gz"
    with tarfile.open(archive, "w:gz") as files:
        files.add(second.data, ".", filter=anonymous)

    lines = map(json.dumps, exchanges(start_from(cluster, archive), requests))
    (GOLDEN / f"{version}.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")


if __name__ == "__main__":
    programs, version = sys.argv[1:]
    if any(GOLDEN.glob(f"{version}.*")):
        sys.exit(f"{GOLDEN} has files of {version}, and they never change: name a new version")
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(programs).resolve(), Path(folder)) as cluster:
        freeze(cluster, version)
