"""Claims about clusters that replace nodes without a command, while clients write."""

import shutil
import signal
import time


from claims import despite_stalls, equal, until
from cluster import TIMEOUT, Cluster, Writer, free_ports
from operation.members import REPLACED_SECONDS, join, latest_id, listed, token, votes

# Maximum time without acknowledged writes when a node hands over its leaderships.
HANDOVER_SECONDS = 1
REPLACE_AFTER = "5s"
# Number of directories that are deleted, one after the other.
EMPTIED = 6


def longest_gap(writers, begin, end):
    """The longest time without an acknowledged write of any client."""
    times = sorted(at for writer in writers for _, at in list(writer.acknowledged) if begin <= at <= end)
    return max(after - before for before, after in zip([begin, *times], [*times, end]))


def empty(cluster, node, other):
    """Kills a node and deletes its directory, then starts it as before.

    Returns the seconds until it votes again.
    """
    previous = latest_id(node)
    node.send(signal.SIGKILL)
    node.ended()
    shutil.rmtree(node.data)
    start = time.monotonic()
    node.start()
    until("it has a new ID", lambda: latest_id(node) > previous, REPLACED_SECONDS)
    until("it votes", lambda: votes(cluster, other, latest_id(node)), REPLACED_SECONDS)
    return time.monotonic() - start


def is_whole(cluster):
    """Whether all nodes run, and have a leader."""
    views = [cluster.view(node) for node in cluster.nodes]
    return all(view and all(node["reachable"] for node in view["nodes"]) and view["leader"] for view in views)


def damage_log(data):
    """Overwrites some bytes in the middle of the log."""
    for segment in data.glob("*.log"):
        with open(segment, "r+b") as log:
            log.seek(2 * 4096)
            log.write(bytes(range(64)))


def delete_snapshots(data):
    snapshots = list(data.glob("*.snapshot"))
    assert snapshots
    for snapshot in snapshots:
        snapshot.unlink()


def delete_log(data):
    for file in [*data.glob("*.log"), *data.glob("*.snapshot"), data / "mark"]:
        file.unlink()


DAMAGES = [damage_log, delete_snapshots, delete_log]


def healing(claims, binary, directory):
    claim = claims.claim
    with Cluster(binary, directory, options=["--replace-after", REPLACE_AFTER]) as cluster:
        cluster.leader()
        one, two, three = cluster.nodes
        first_token = token(one)
        writers = [Writer(node) for node in cluster.nodes]
        for writer in writers:
            writer.start()
        until("writes are acknowledged", lambda: all(len(w.acknowledged) > 50 for w in writers), TIMEOUT)

        with claim("a node whose directory was deleted is a voter again, without a command") as note:
            took = []
            # Twice each, so that nodes know neither their latest ID nor those of their peers.
            for emptied in range(EMPTIED):
                took.append(empty(cluster, cluster.nodes[emptied % 3], cluster.nodes[(emptied + 1) % 3]))
            note(f"{EMPTIED} times, after {max(took):.1f} s at most")
        with claim("a node whose data are damaged keeps the old files, and is a voter again") as note:
            took = []
            for damage in DAMAGES:
                previous = latest_id(three)
                three.send(signal.SIGKILL)
                three.ended()
                damage(three.data)
                start = time.monotonic()
                three.start()
                until("it has a new ID", lambda: latest_id(three) > previous, REPLACED_SECONDS)
                until("it votes", lambda: votes(cluster, one, latest_id(three)), REPLACED_SECONDS)
                took.append(time.monotonic() - start)
                assert damage is delete_log or (three.data / f"node-{previous}").is_dir()
            note(f"{len(took)} kinds of damage, after {max(took):.1f} s at most")
        with claim("a node whose file of identity is damaged keeps its ID, and writes the file again"):
            previous = latest_id(three)
            three.send(signal.SIGKILL)
            three.ended()
            (three.data / "identity.json").write_bytes(b"\xff\0{")
            three.start()
            equal(until("the file is whole", lambda: latest_id(three), TIMEOUT), previous)
        with claim("a leader that is stopped hands over, and requests to the other nodes continue") as note:
            statuses = set()

            def restart(node):
                others = [writer for writer in writers if writer.node is not node]
                until("all nodes run", lambda: is_whole(cluster), TIMEOUT)
                begin = time.monotonic()
                node.send(signal.SIGTERM)
                statuses.add(node.ended())
                time.sleep(0.5)
                gap = longest_gap(others, begin, time.monotonic())
                node.start()
                assert gap < HANDOVER_SECONDS, gap
                return gap

            gaps = [despite_stalls(lambda: restart(node)) for node in cluster.nodes]
            equal(statuses, {0})
            note("longest time without a write " + ", ".join(f"{1000 * gap:.0f} ms" for gap in gaps))
        with claim("a spare replaces a silent node, and the machine comes back as the next spare") as note:
            spare = Cluster(binary, directory / "spare", 1).nodes[0]
            spare.port, spare.peer_port = free_ports(2)
            cluster.nodes.append(spare)
            join(cluster, spare, [one], "--spare")
            until(
                "it is a spare",
                lambda: listed(cluster, one).get(spare.number, {}).get("state") == "spare",
                TIMEOUT,
            )
            previous, start = latest_id(two), time.monotonic()
            two.send(signal.SIGKILL)
            two.ended()
            until("the spare votes", lambda: votes(cluster, one, latest_id(spare)), REPLACED_SECONDS)
            note(f"after {time.monotonic() - start:.1f} s with --replace-after {REPLACE_AFTER}")
            two.start()
            until("the machine has a new ID", lambda: latest_id(two) > previous, REPLACED_SECONDS)
            is_spare = lambda: listed(cluster, one).get(latest_id(two), {}).get("spare")
            until("it is a spare", is_spare, TIMEOUT)
        with claim("no acknowledged write is lost, and fencing tokens only rise") as note:
            for writer in writers:
                writer.stop()
            written = [pair for writer in writers for pair in writer.written]
            client = one.client()
            lost = [key for key, value in written if client.get(key) != str(value).encode()]
            equal(lost, [])
            last_token = token(one)
            assert last_token > first_token, (first_token, last_token)
            note(f"{len(written)} writes")
