"""Claims about members: dead machines are replaced while clients write, and nodes leave."""

import json
import shutil
import signal
import subprocess
import time

import redis


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster, Writer, free_ports

# Exit status of a node that was removed.
REMOVED = 5
# Maximum time until a new machine votes.
REPLACED_SECONDS = 60
# Three nodes report each election, and the leader changes at most twice: a node that stops does not take
# over.
MAX_ELECTIONS = 6


def run(cluster, *arguments):
    command = [cluster.binary, *arguments]
    return subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=2 * TIMEOUT
    )


def listed(cluster, node):
    """The nodes as a node lists them, by ID."""
    shown = run(cluster, "members", "--connect", f"{HOST}:{node.port}", "-o", "json")
    return {entry["id"]: entry for entry in json.loads(shown.stdout)} if shown.returncode == 0 else {}


def votes(cluster, node, number):
    """Whether a node votes, and no removed node is left."""
    nodes = listed(cluster, node)
    left = [entry for entry in nodes.values() if entry["state"].startswith("leaving")]
    return number in nodes and nodes[number]["state"] == "member" and not left


def join(cluster, node, contacts, *options):
    """Starts `node` on an empty directory, as a new machine."""
    shutil.rmtree(node.data, ignore_errors=True)
    peers = f"{HOST}:{node.peer_port}"
    contacts = ",".join(f"{HOST}:{contact.port}" for contact in contacts)
    node.command = [cluster.binary, "serve", "--join", contacts, "--peer-address", peers, *options]
    node.command += ["--listen", f"{HOST}:{node.port}", "--data", str(node.data)]
    node.start()
    node.number = until("the node has an ID", lambda: latest_id(node), TIMEOUT)


def latest_id(node):
    """The ID in the directory of a node, or 0."""
    try:
        return json.loads((node.data / "identity.json").read_text())["Member"]["id"]
    except (FileNotFoundError, KeyError, ValueError):
        return 0


def token(node):
    """The fencing token of a new lock."""
    client = node.client()
    client.delete("replaced")
    assert client.set("replaced", "holder", nx=True)
    return client.execute_command("FENCE", "replaced", "holder")


def members(claims, binary, directory):
    claim = claims.claim
    with Cluster(binary, directory) as cluster:
        one, two, three = cluster.nodes
        cluster.leader()
        before = token(one)
        writers = [Writer(node) for node in (one, two)]
        for writer in writers:
            writer.start()
        until("writes are acknowledged", lambda: all(len(w.acknowledged) > 50 for w in writers), TIMEOUT)

        with claim("a dead machine is replaced by a new one with one command, while clients write") as note:
            three.send(signal.SIGKILL)
            three.ended()
            start = time.monotonic()
            three.port, three.peer_port = free_ports(2)
            join(cluster, three, [three, two], "--replace", "3")
            until("the new machine votes", lambda: votes(cluster, one, three.number), REPLACED_SECONDS)
            note(f"after {time.monotonic() - start:.1f} s as node {three.number}")
        with claim("an emptied machine that joins at its old address replaces itself"):
            three.send(signal.SIGKILL)
            three.ended()
            previous = three.number
            join(cluster, three, [one])
            assert three.number > previous
            until("the machine votes again", lambda: votes(cluster, one, three.number), REPLACED_SECONDS)
            assert listed(cluster, one)[previous]["removed"]
        with claim("a node starts again with --data alone"):
            two.send(signal.SIGTERM)
            equal(two.ended(), 0)
            two.command = [cluster.binary, "serve", "--data", str(two.data)]
            two.start()
            until("it serves its clients", lambda: pings(two), TIMEOUT)
        with claim(
            f"a node is removed through itself, stops with exit status {REMOVED},"
            " and says how to use the machine again"
        ):
            removed = run(cluster, "members", "remove", "2", "--connect", f"{HOST}:{two.port}")
            equal((removed.stdout.splitlines()[-1:], removed.returncode), (["node 2: removed"], 0))
            writers[1].stop()
            equal(two.ended(), REMOVED)
            assert (
                "was removed: let it rejoin with its directory, or let it join with an empty one"
                in two.log.read_text()
            )
        with claim(
            "all machines of the first cluster are replaced, and no acknowledged write is lost"
        ) as note:
            join(cluster, two, [three])
            until("the machine votes", lambda: votes(cluster, three, two.number), REPLACED_SECONDS)
            writers[0].stop()
            one.send(signal.SIGKILL)
            one.ended()
            join(cluster, one, [two, three])
            until("the last machine votes", lambda: votes(cluster, three, one.number), REPLACED_SECONDS)
            written = [pair for writer in writers for pair in writer.written]
            client = one.client()
            lost = [key for key, value in written if client.get(key) != str(value).encode()]
            equal(lost, [])
            counted, unknown = (sum(getattr(w, name) for w in writers) for name in ("counted", "unknown"))
            assert counted <= int(client.get("counter")) <= counted + unknown
            after = token(one)
            assert after > before, (before, after)
            note(f"{len(written)} writes; fencing tokens went from {before} to {after}")
        with claim("a preferred node leads, an avoided one does not, and a learner serves without a vote"):
            change = lambda *arguments: equal(
                run(cluster, "members", *arguments, "--connect", f"{HOST}:{one.port}").returncode, 0
            )
            leader = lambda: cluster.view(one)["leader"]
            change("leadership", str(two.number), "preferred")
            until("it leads", lambda: leader() == two.number, TIMEOUT)
            change("leadership", str(two.number), "avoided")
            until("another node leads", lambda: leader() in (one.number, three.number), TIMEOUT)
            change("demote", str(three.number))
            equal(listed(cluster, one)[three.number]["votes"], False)
            assert three.client().set("learner", "writes")
            change("promote", str(three.number))
            change("leadership", str(two.number), "normal")
        with claim("a change that cannot be made is refused with what to do"):
            for arguments, reason in (
                (("members", "remove", "99", "--connect", f"{HOST}:{one.port}"), "node 99 is not a member"),
                (("serve", "--data", str(directory / "new")), "contains no node"),
            ):
                refused = run(cluster, *arguments)
                assert refused.returncode == 1 and reason in refused.stderr, refused.stderr
        with claim(
            "nodes that stop together do not return the leadership to each other until the time is up"
        ) as note:
            nodes = [node for node in cluster.nodes if node.runs()]
            before = elections(nodes)
            for node in nodes:
                node.send(signal.SIGTERM)
            equal([node.ended() for node in nodes], [0] * len(nodes))
            count = elections(nodes) - before
            assert count < MAX_ELECTIONS, count
            note(f"{count} reported elections")


def elections(nodes):
    return sum(node.log.read_text().count("elected a leader") for node in nodes)


def pings(node):
    try:
        return node.client(retries=0).ping()
    except redis.exceptions.RedisError:
        return False
