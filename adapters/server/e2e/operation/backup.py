"""Claims about backups: one is made under load, everything else is destroyed, and a new cluster starts from
it."""

import json
import shutil
import signal
import subprocess
import threading

import redis


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster, Writer, free_ports
from operation.members import REPLACED_SECONDS, join, latest_id, pings, run, token, votes
from operation.recover import LONG, transfers

# Keys that `transfers` sets in one transaction.
SPREAD = [f"spread:{number}" for number in range(20)]


def restore(cluster, node, file, directory, *options):
    """Starts `node` as the first one of a new cluster."""
    node.port, node.peer_port = free_ports(2)
    node.data = directory
    addresses = ["--listen", f"{HOST}:{node.port}", "--peer-address", f"{HOST}:{node.peer_port}"]
    restored = run(cluster, "restore", str(file), "--data", str(directory), *addresses, *options)
    equal((restored.returncode, restored.stderr), (0, ""))
    node.command = [cluster.binary, "serve", "--data", str(directory)]
    node.number = latest_id(node)
    node.start()
    until("it serves its clients", lambda: pings(node), TIMEOUT)
    return node.client()


def stop(node):
    node.send(signal.SIGKILL)
    node.ended()


def backup(claims, binary, directory):
    claim = claims.claim
    plain, encrypted, key = directory / "plain", directory / "encrypted", directory / "key"
    key.write_text(f"{'0f' * 32}\n")
    with Cluster(binary, directory) as cluster:
        one, two, three = cluster.nodes
        cluster.leader()
        client, contact = one.client(), ["--connect", f"{HOST}:{one.port}"]
        assert client.set("held", "holder", nx=True, px=LONG)
        session = client.execute_command("LOCK.OPEN", 1, LONG)
        granted = client.execute_command("LOCK.ACQUIRE", session, "nightly")
        writers, stopping = [Writer(node) for node in (one, two)], threading.Event()
        moving = threading.Thread(target=transfers, args=(three, stopping), daemon=True)
        for thread in (*writers, moving):
            thread.start()
        until("writes are acknowledged", lambda: all(len(w.acknowledged) > 50 for w in writers), TIMEOUT)
        until("transactions run", lambda: client.get(SPREAD[0]), TIMEOUT)

        with claim("a backup is made from a running cluster, under load") as note:
            before = [pair for writer in writers for pair in writer.written]
            counted = sum(writer.counted for writer in writers)
            made = run(cluster, "backup", str(plain), *contact)
            equal((made.returncode, made.stderr), (0, ""))
            note(made.stdout.strip())
        with claim("a backup is encrypted with a key file"):
            made = run(cluster, "backup", str(encrypted), "--key", str(key), *contact)
            equal((made.returncode, made.stderr), (0, ""))
            assert b"written:" in plain.read_bytes() and b"written:" not in encrypted.read_bytes()
        stopping.set()
        for writer in writers:
            writer.stop()
        moving.join(TIMEOUT)
        last = token(one)
        for node in cluster.nodes:
            stop(node)
            shutil.rmtree(node.data)

        with claim("quorate backup inspect shows what a backup contains"):
            shown = json.loads(run(cluster, "backup", "inspect", str(plain), "-o", "json").stdout)
            equal(shown["application"], "quorate lock server")
            assert shown["keys"] >= len(before)
            assert (
                "after entry" in run(cluster, "backup", "inspect", str(encrypted), "--key", str(key)).stdout
            )
        with claim("a truncated or altered backup is refused, and so is a wrong key"):
            content, bad = bytearray(plain.read_bytes()), directory / "bad"
            content[len(content) // 2] ^= 1
            sealed = encrypted.read_bytes()
            other = directory / "other"
            other.write_text("ab" * 32)
            for changed, options, reason in (
                (content, (), "cannot be used: "),
                (plain.read_bytes()[:-1], (), "truncated"),
                (sealed[:-1], ("--key", str(key)), "truncated or altered"),
                (sealed, ("--key", str(other)), "another key"),
                (sealed, (), "name the file with its key in --key"),
                (b"text", (), "cannot be used: "),
            ):
                bad.write_bytes(changed)
                refused = run(cluster, "restore", str(bad), "--data", str(directory / "new"), *options)
                assert refused.returncode == 1 and reason in refused.stderr, refused.stderr
                assert not (directory / "new").exists()
        with claim("a new cluster has every write that was acknowledged before the backup began") as note:
            client = restore(cluster, one, plain, directory / "first")
            equal([key for key, value in before if client.get(key) != str(value).encode()], [])
            assert int(client.get("counter")) >= counted
            note(f"{len(before)} writes")
        with claim("a transaction is in a backup completely or not at all"):
            equal(len(set(client.mget(SPREAD))), 1)
        with claim("locks are still held, and fencing tokens are greater than all earlier ones") as note:
            assert not client.set("held", "other", nx=True) and 0 < client.pttl("held") <= LONG
            equal(client.execute_command("LOCK.ACQUIRE", session, "nightly"), granted)
            first = token(one)
            assert first > last, (last, first)
            note(f"from {last} to {first}")
        with claim("a session of the old cluster is not renewed, and gets no further lock"):
            for request in (["LOCK.RENEW", session], ["LOCK.ACQUIRE", session, "weekly", 0]):
                try:
                    reply = client.execute_command(*request)
                except redis.ResponseError as error:
                    reply = str(error)
                assert str(reply).startswith("WRONGCLUSTER"), (request, reply)
            assert client.execute_command("LOCK.RENEW", client.execute_command("LOCK.OPEN", 99, LONG))
        with claim("new nodes join the new cluster"):
            two.peer_port = free_ports(1)[0]
            join(cluster, two, [one])
            until("the node votes", lambda: votes(cluster, one, two.number), REPLACED_SECONDS)
        exported = exports(claims, cluster, one)
        large = contents(one.client())
        first = token(one)
        for node in (one, two):
            stop(node)
        with claim("fencing tokens also rise if the same backup is restored again") as note:
            client = restore(cluster, one, encrypted, directory / "second", "--key", str(key))
            second = token(one)
            assert second > first, (first, second)
            note(f"from {first} to {second}")
        with claim("exported keys are imported with their values and expiry"):
            client.flushdb()
            imported = subprocess.run(
                [binary, "import", "--connect", f"{HOST}:{one.port}"],
                input=exported,
                capture_output=True,
                timeout=TIMEOUT,
            )
            equal((imported.returncode, imported.stderr), (0, b""))
            equal(client.get(b"\xff\x00"), b"\r\n\xfe")
            assert 0 < client.pttl("leased") <= LONG and client.pttl("text") == -1
            equal(client.lrange("list", 0, -1), [b"a", b"b"])
            with redis.Redis(HOST, one.port, db=3) as third:
                equal(third.get("text"), "größer".encode())
            equal(contents(client), large)
        with claim("an import skips blank lines, and writes all lines before an invalid one"):
            lines = b'{"key":"a","value":"b"}\n\n{"key":"a","valeu":"c"}\n'
            refused = subprocess.run(
                [binary, "import", "--connect", f"{HOST}:{one.port}"],
                input=lines,
                capture_output=True,
                timeout=TIMEOUT,
            )
            assert refused.returncode == 1 and b"line 3: unknown field `valeu`" in refused.stderr, (
                refused.stderr
            )
            equal(client.get("a"), b"b")


def contents(client):
    """Large collections of each type."""
    return [
        client.lrange("large:list", 0, 999) + client.lrange("large:list", 1000, -1),
        set(client.sscan_iter("large:set")),
        dict(client.hscan_iter("large:hash")),
        dict(client.zscan_iter("large:sorted")),
        client.xrange("large:stream", count=1000) + client.xrevrange("large:stream", count=500),
    ]


def exports(claims, cluster, node):
    """The lines of `quorate export`."""
    with claims.claim("quorate export prints each key as a line of JSON"):
        client = node.client()
        client.set(b"\xff\x00", b"\r\n\xfe")
        client.set("leased", "value", px=LONG)
        client.set("text", "plain")
        client.rpush("list", "a", "b")
        with redis.Redis(HOST, node.port, db=3) as third:
            third.set("text", "größer")
        # These do not fit into one reply.
        for first in range(0, 1500, 500):
            names = [f"{at}:{'x' * 900}" for at in range(first, first + 500)]
            client.rpush("large:list", *names)
            client.sadd("large:set", *names)
            client.hset("large:hash", mapping=dict.fromkeys(names, "value"))
            client.zadd("large:sorted", {name: at / 3 for at, name in enumerate(names)})
            for name in names:
                client.xadd("large:stream", {"field": name})
        command = [cluster.binary, "export", "--connect", f"{HOST}:{node.port}"]
        lines = subprocess.run(command, capture_output=True, timeout=TIMEOUT, check=True).stdout
        entries = [json.loads(line) for line in lines.splitlines()]
        assert {"database": 3, "key": "text", "value": "größer"} in entries
        assert {"key": {"base64": "/wA="}, "value": {"base64": "DQr+"}} in entries
    return lines
