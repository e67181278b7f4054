"""Claims about a cluster that has lost a majority of its disks: a new one starts from what is left."""

import contextlib
import re
import shutil
import signal
import threading

import redis


from claims import equal, eventually, until
from cluster import HOST, TIMEOUT, Cluster, Writer, free_ports
from operation.members import REPLACED_SECONDS, join, latest_id, listed, pings, run, token, votes

# Milliseconds until a lock expires; longer than all claims take.
LONG = 600_000


def transfers(node, stopping):
    """Transactions on many keys, until their cluster is gone."""
    keys = [f"spread:{number}" for number in range(20)]
    with contextlib.suppress(redis.exceptions.RedisError):
        for number in range(10**9):
            if stopping.is_set():
                return
            node.client(retries=0).mset(dict.fromkeys(keys, number))


def caught_up(cluster, node):
    """Whether a node has applied all that the others have."""
    logs = [shown["log"] for shown in cluster.view(node)["nodes"]]
    return all(logs) and len({log[name] for log in logs for name in ("commit", "applied")}) == 1


def recover(claims, binary, directory):
    claim = claims.claim
    with Cluster(binary, directory) as cluster:
        one, two, left = cluster.nodes
        cluster.leader()
        client = one.client()
        assert client.set("held", "holder", nx=True, px=LONG)
        session = client.execute_command("LOCK.OPEN", 1, LONG)
        granted = client.execute_command("LOCK.ACQUIRE", session, "nightly")
        writers = [Writer(node) for node in (one, two)]
        for writer in writers:
            writer.start()
        until("writes are acknowledged", lambda: all(len(w.acknowledged) > 50 for w in writers), TIMEOUT)
        for writer in writers:
            writer.stop()
        before = max(token(one), client.execute_command("FENCE", "held", "holder"))
        until("the last node has all writes", lambda: caught_up(cluster, left), TIMEOUT)
        stopping = threading.Event()
        moving = threading.Thread(target=transfers, args=(two, stopping), daemon=True)
        moving.start()
        until("transactions run", lambda: client.get("spread:0"), TIMEOUT)
        for node in (one, two):
            node.send(signal.SIGKILL)
            node.ended()
            shutil.rmtree(node.data)
        stopping.set()

        with claim("quorate status reports that there is no leader, and exits with status 3"):
            verdict = "no leader: 1 of 3 nodes answer."
            until("it reports all", lambda: verdict in cluster.status(left).stdout, TIMEOUT)
            equal(cluster.status(left).returncode, 3)

        new = directory / "new"
        command = ["recover", "--from", str(left.data), "--data", str(new)]
        with claim("the data of a running node are not recovered"):
            refused = run(cluster, *command, "--accept-data-loss")
            assert refused.returncode == 1 and "in use by another process" in refused.stderr, refused.stderr
        left.send(signal.SIGKILL)
        left.ended()
        with claim("without --accept-data-loss, recover shows how far the data go and changes nothing"):
            shown = run(cluster, *command)
            assert re.search(r"end with entry \d+ of term \d+", shown.stdout), shown
            assert shown.returncode == 1 and "--accept-data-loss" in shown.stderr, shown
            assert not new.exists()
        port, peer_port = free_ports(2)
        with claim(
            "a new cluster starts from the disk of one node, with all acknowledged writes that it had"
        ) as note:
            addresses = ["--listen", f"{HOST}:{port}", "--peer-address", f"{HOST}:{peer_port}"]
            recovered = run(cluster, *command, "--accept-data-loss", *addresses)
            equal((recovered.returncode, recovered.stderr), (0, ""))
            assert f"quorate serve --data {new}\n" in recovered.stdout, recovered.stdout
            first = one
            first.port, first.data, first.command = port, new, [binary, "serve", "--data", str(new)]
            first.number = latest_id(first)
            first.start()
            until("it serves its clients", lambda: pings(first), TIMEOUT)
            client = first.client()
            written = [pair for writer in writers for pair in writer.written]
            equal([key for key, value in written if client.get(key) != str(value).encode()], [])
            equal(int(client.get("counter")), sum(writer.counted for writer in writers))
            note(f"{len(written)} writes")
        with claim(
            "its locks are still held, and its fencing tokens are greater than all earlier ones"
        ) as note:
            assert client.get("held") == b"holder" and not client.set("held", "other", nx=True)
            assert 0 < client.pttl("held") <= LONG
            equal(client.execute_command("LOCK.ACQUIRE", session, "nightly"), granted)
            other = client.execute_command("LOCK.OPEN", 2, LONG)
            equal(client.execute_command("LOCK.ACQUIRE", other, "nightly", 0), None)
            equal(client.execute_command("LOCK.RELEASE", session, "nightly", granted), 1)
            assert client.execute_command("LOCK.ACQUIRE", other, "nightly") > granted + 2**40
            after = token(first)
            assert after > before + 2**40, (before, after)
            note(f"from {before} to {after}")
        with claim("a transaction is recovered completely or not at all"):
            equal(len(set(client.mget(f"spread:{number}" for number in range(20)))), 1)
        with claim("new nodes join the new cluster"):
            # At the addresses of the lost ones, where the last old node looks for its peers.
            third = type(left)(0, binary, "", free_ports(1)[0], directory)
            for node, at in ((two, cluster.peer_ports[1]), (third, cluster.peer_ports[0])):
                node.peer_port = at
                join(cluster, node, [first])
                until("the node votes", lambda: votes(cluster, first, node.number), REPLACED_SECONDS)
            cluster.nodes = [first, two, third]
        with claim("a node of the old cluster does not get into the new one, and both report that"):
            cluster.nodes.append(left)
            left.start()
            until("both log it", lambda: all("Q404" in node.log.read_text() for node in (left, two)), TIMEOUT)

            def is_reported():
                shown = cluster.status(first)
                assert (
                    shown.returncode == 1 and f"{left.peer_port} belongs to another cluster" in shown.stdout
                ), shown

            eventually("status reports it", is_reported, TIMEOUT)
            assert client.set("after", "recovery")
            with contextlib.suppress(redis.exceptions.RedisError):
                raise AssertionError(left.client(retries=0).get("after"))
            equal(sorted(listed(cluster, first)), sorted(node.number for node in (first, two, third)))
