"""Claims about formats: a node reads the golden data directories and backups, and refuses other formats.

`golden/refused` has files of earlier formats, which are never rewritten.

Each file in `golden` has data of all kinds, one half in snapshots and the other one in the log. The JSON file
beside it has requests and their replies. This writes the files of a version:

    PYTHONPATH=adapters/server/e2e python3 -m operation.formats target/release/quorate version-1
"""

import contextlib
import json
import pathlib
import signal
import subprocess
import sys
import tarfile
import tempfile


from claims import equal, until
from cluster import HOST, TIMEOUT, Node, free_ports
from operation.dev import free_port

GOLDEN = pathlib.Path(__file__).parents[1] / "golden"
# Longest lease of a lock session. The time of a cluster stops with its nodes.
LEASE = 86_400_000


def open_node(binary, file, directory):
    """A node with the data of a file."""
    port, peer_port = free_ports(2)
    node = Node(1, binary, "", port, directory)
    node.data = directory / f"{file.name}.data"
    addresses = ["--listen", f"{HOST}:{port}", "--peer-address", f"{HOST}:{peer_port}"]
    if file.suffix == ".backup":
        restored = [binary, "restore", str(file), "--data", str(node.data), *addresses]
        subprocess.run(restored, check=True, capture_output=True, timeout=TIMEOUT)
    else:
        with tarfile.open(file) as files:
            files.extractall(node.data, filter="data")
    node.command = [binary, "serve", "--data", str(node.data), *addresses]
    return node


@contextlib.contextmanager
def running(node):
    """Runs a node, and kills it in the end."""
    node.start()
    try:
        until("it serves its clients", lambda: ready(node), TIMEOUT)
        yield node
    finally:
        node.send(signal.SIGKILL)
        node.ended()


def ready(node):
    try:
        with node.client(retries=0) as client:
            return client.mget(range(20))
    except Exception:  # not yet
        return False


def ask(node, requests):
    """The replies to requests, as JSON has them."""

    def plain(reply):
        if isinstance(reply, list):
            return [plain(part) for part in reply]
        return reply.decode("latin-1") if isinstance(reply, bytes) else reply

    with node.client(protocol=2) as client:
        connection = client.connection_pool.get_connection()
        replies = []
        for request in requests:
            connection.send_command(*request)
            replies.append(plain(connection.read_response()))
        connection.disconnect()
        return replies


def check_golden(node, name):
    """Compares the replies of a node with those in a file."""
    expected = json.loads((GOLDEN / f"{name}.json").read_text())
    replies = ask(node, [request for request, _ in expected])
    for (request, wanted), found in zip(expected, replies):
        assert found == wanted, f"{request}: {found!r} is not {wanted!r}"


def formats(claims, binary, directory):
    for file in sorted(GOLDEN.glob("version-*")):
        if file.suffix != ".json":
            with (
                claims.claim(f"a node starts with {file.name}"),
                running(open_node(binary, file, directory)) as node,
            ):
                check_golden(node, file.name.removesuffix(".backup").removesuffix(".tar.gz"))
    refusals(claims, binary, directory / "refused")


def contents(directory):
    """The paths below a directory, with the bytes of each file."""
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def refusals(claims, binary, directory):
    old, new, backup = directory / "node-1", directory / "new", directory / "old.backup"
    with tarfile.open(GOLDEN / "refused" / "format-4.tar.gz") as files:
        files.extractall(old, filter="data")
    backup.write_bytes((GOLDEN / "refused" / "format-2.backup").read_bytes())
    port, peer_port = free_ports(2)
    addresses = ["--listen", f"{HOST}:{port}", "--peer-address", f"{HOST}:{peer_port}"]

    def check(command, path, format_name):
        before = contents(directory)
        refused = subprocess.run([binary, *command], capture_output=True, text=True, timeout=TIMEOUT)
        equal(refused.returncode, 1)
        for text in (str(path), format_name, "use the build that"):
            assert text in refused.stderr, refused.stderr
        assert contents(directory) == before, "files have changed"

    for command in (
        ["serve", "--data", old, *addresses],
        ["dev", "--data", directory, "--port", str(free_port())],
        ["init", "--data", old],
        ["join", f"{HOST}:{port}", "--data", old],
        ["restore", GOLDEN / "version-1.backup", "--data", old],
        ["recover", "--from", old, "--data", new, "--accept-data-loss"],
        ["inspect", old],
    ):
        with claims.claim(f"{command[0]} names a directory of an earlier format, and changes nothing"):
            check(command, old, "format version 4")
    for command in (["restore", backup, "--data", new], ["backup", "inspect", backup]):
        with claims.claim(f"{command[0]} names a backup of an earlier format, and changes nothing"):
            check(command, backup, "format 2")


def fill(node, part):
    """Writes data of all kinds. Returns requests whose replies show them."""
    client, number = node.client(), len(part)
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
    node.waiting = node.raw()  # still when the node is copied
    node.waiting.sendall(f"LOCK.ACQUIRE {waiter} {part}-lock\r\n".encode())
    until("it waits", lambda: run("LOCK.LIST", f"{part}-lock")[0][3] == 1, TIMEOUT)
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


def freeze(binary, name, directory):
    """Writes the golden files of a version."""
    port, peer_port = free_ports(2)
    first = Node(1, binary, "", port, directory)
    addresses = ["--listen", f"{HOST}:{port}", "--peer-address", f"{HOST}:{peer_port}"]
    subprocess.run([binary, "init", "--data", str(first.data), *addresses], check=True)
    first.command = [binary, "serve", "--data", str(first.data)]

    def copy(node, file):
        subprocess.run([binary, "backup", str(file), "--connect", f"{HOST}:{node.port}"], check=True)
        return file

    with running(first):
        requests = fill(first, "snapshot")
        old = copy(first, directory / "old.backup")
    second = open_node(binary, old, directory)
    with running(second):
        requests += fill(second, "log")
        copy(second, GOLDEN / f"{name}.backup")

    def anonymous(entry):
        if entry.name.endswith((".spare", ".new", "reserve")):
            return None  # only keeps space
        entry.uid = entry.gid = entry.mtime = 0
        entry.uname = entry.gname = ""
        return entry

    with tarfile.open(GOLDEN / f"{name}.tar.gz", "w:gz") as files:
        files.add(second.data, ".", filter=anonymous)
    with running(open_node(binary, GOLDEN / f"{name}.tar.gz", directory)) as node:
        lines = [json.dumps(pair) for pair in zip(requests, ask(node, requests))]
    (GOLDEN / f"{name}.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        freeze(str(pathlib.Path(sys.argv[1]).resolve()), sys.argv[2], pathlib.Path(temporary))
