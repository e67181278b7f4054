"""The first nodes of a cluster start with empty directories, while later ones have the data."""

from cluster import Server, until
from server.actions import join, wait_for_state


def test_emptied_first_nodes_start_no_second_cluster(cluster):
    first_nodes = cluster.serve()
    for _ in range(2):
        join(first_nodes[0])

    cluster.kill(*first_nodes)
    for node in first_nodes:
        node.wipe()
        node.start()
        until(lambda: "but is not listed" in node.process.output())
    assert "a cluster already exists" in first_nodes[0].quorate("init", status=1).stderr
    assert [node.id for node in first_nodes] == [0, 0, 0]


def test_only_listed_node_waits_without_its_volume_and_joins_by_a_longer_list(cluster):
    [first] = cluster.add_servers(hosts=[None])
    cluster.quorate("init", *first.location)
    first.start()
    first.wait_until_serving().set("kept", "yes")
    others = [join(first), join(first)]

    cluster.kill(*cluster.nodes)
    first.wipe()
    first.start()
    until(lambda: "waits for its cluster" in first.quorate("status", status=None).stderr)

    cluster.start(*others)
    until(lambda: "but is not listed" in first.process.output())
    first.kill()
    join(others[0], node=first)
    assert (first.id, first.client().get("kept")) == (4, b"yes")


def test_joined_learner_heals_as_a_learner(cluster):
    contact, other, _ = cluster.serve()
    joined = join(contact)
    other.quorate("members", "demote", joined.address)

    joined.wipe()
    joined.start()
    wait_for_state(joined, other, "learner")
    assert joined.id == 5


def test_node_with_contacts_in_two_clusters_waits_and_names_them(cluster):
    one, other, new = [cluster.add(Server) for _ in range(3)]
    for node in (one, other):
        cluster.quorate("init", *node.location)
        node.serve("--data", node.data)
        node.wait_until_serving()

    new.serve("--join", f"{other.address},{one.address}", *new.location)
    until(lambda: "belong to several clusters" in new.process.output())
    other.kill()
    wait_for_state(new, one)
