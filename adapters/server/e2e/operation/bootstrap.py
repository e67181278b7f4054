"""Claims about the first nodes of a cluster that start with empty directories, while others have the data."""

import shutil
import signal


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster
from operation.members import REPLACED_SECONDS, join, latest_id, listed, run, votes


def grow(cluster, directory, sizes):
    """Adds nodes to a cluster, and writes a key."""
    for number in sizes:
        (node,) = Cluster(cluster.binary, directory / f"joined-{number}", 1).nodes
        cluster.nodes.append(node)
        join(cluster, node, cluster.nodes[:1])
        until(
            "it votes", lambda node=node: votes(cluster, cluster.nodes[0], latest_id(node)), REPLACED_SECONDS
        )
    assert cluster.nodes[0].client().set("kept", "yes")


def empty_all(nodes):
    for node in nodes:
        node.send(signal.SIGKILL)
    for node in nodes:
        node.ended()
        shutil.rmtree(node.data)


def bootstrap(claims, binary, directory):
    claim = claims.claim
    with Cluster(binary, directory / "majority") as cluster:
        cluster.leader()
        first = list(cluster.nodes)
        grow(cluster, directory, (4, 5))
        with claim("the first nodes do not start a second cluster without their data, if others have them"):
            empty_all(first)
            waits = lambda node: "waiting for a new ID" in node.log.read_text()
            for node in first:
                node.start()
                until("it waits for a majority", lambda node=node: waits(node), TIMEOUT)
            equal([latest_id(node) for node in first], [0, 0, 0])
    cluster = Cluster(binary, directory / "one", 1)
    (one,) = cluster.nodes
    addresses = ["--listen", f"{HOST}:{one.port}", "--peer-address", f"{HOST}:{one.peer_port}"]
    equal(run(cluster, "init", "--data", str(one.data), *addresses).returncode, 0)
    with cluster:
        cluster.leader()
        grow(cluster, directory, (2, 3))
        others = cluster.nodes[1:]
        with claim(
            "after a power cut, the only listed node waits without its volume,"
            " and heals when the others are back"
        ):
            for node in others:
                node.send(signal.SIGKILL)
                node.ended()
            empty_all([one])
            one.start()
            until(
                "it says why it waits", lambda: "waits for its cluster" in cluster.status(one).stderr, TIMEOUT
            )
            for node in others:
                node.start()
            until("it votes under a new ID", lambda: votes(cluster, one, latest_id(one)), REPLACED_SECONDS)
            equal((latest_id(one), one.client().get("kept")), (4, b"yes"))
        with claim("a node that joined heals with its first command, although its contact is gone"):
            joined, last = others
            equal(run(cluster, "members", "remove", "4", "--connect", f"{HOST}:{last.port}").returncode, 0)
            one.ended()
            # Two voters are no majority without one of them.
            equal(
                run(
                    cluster, "members", "demote", str(joined.number), "--connect", f"{HOST}:{last.port}"
                ).returncode,
                0,
            )
            empty_all([joined])
            joined.start()
            is_learner = lambda: listed(cluster, last).get(5, {}).get("state") == "learner"
            until("it is a learner again", is_learner, REPLACED_SECONDS)
