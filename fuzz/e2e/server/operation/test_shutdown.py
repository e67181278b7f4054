"""Nodes that get SIGTERM."""

import pytest

from cluster import until
from server.actions import leadership

pytestmark = pytest.mark.smoke

ELECTION_SECONDS = 60


def test_stopping_leader_transfers_its_leadership(cluster):
    cluster.serve()
    # With this timeout, only a transfer lets a follower lead during the test.
    for node in cluster.others(cluster.leader()):
        node.kill()
        node.serve("--data", node.data, "--election-timeout", f"{ELECTION_SECONDS}s")
        node.wait_until_serving()

    leader = cluster.leader()
    others = cluster.others(leader)
    cluster.stop(leader)

    until(lambda: any(leadership(node)[0] == node.id for node in others), timeout=ELECTION_SECONDS / 2)
    assert all(node.client().set("key", "value") for node in others)


def test_stopping_nodes_do_not_pass_the_leadership_around(cluster):
    def reports():
        return sum(node.log.read_text().count("elected a leader") for node in cluster.nodes)

    cluster.serve()
    until(lambda: reports() >= 3)
    before = reports()
    cluster.stop(*cluster.nodes)
    # Up to three nodes report each election, and a node that stops does not take over.
    assert reports() - before < 6
