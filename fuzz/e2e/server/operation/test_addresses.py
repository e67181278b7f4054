"""Nodes move to other addresses."""

import time

from cluster import Server, until
from server.actions import REMOVED, join, wait_for_state, writing


def move(node):
    """Starts a stopped node at another address for peers."""
    node.peer_port = node.cluster.port()
    node.serve("--data", node.data, "--peer-address", node.peer_address)
    node.wait_until_serving()


def knows_address(node, peer):
    return peer.peer_address in (node.data / "identity.json").read_text()


def test_nodes_that_move_in_turn_find_each_other(cluster):
    one, two, three = nodes = cluster.serve()
    vacated_port = two.peer_port
    # The lists of these nodes keep the first addresses of their peers.
    for node in (one, two):
        cluster.stop(node)
        previous = node.peer_address
        node.peer_port = cluster.port()
        node.command = [str(word).replace(previous, node.peer_address) for word in node.command]
        node.start()
        node.wait_until_serving()
    cluster.stop(three)
    move(three)

    cluster.stop(*nodes)
    cluster.start(*nodes)
    for node in nodes:
        node.wait_until_serving()
        until(lambda: one.members()[node.id]["peer_address"] == node.peer_address)

    # A new machine at a vacated address replaces nobody.
    spare = cluster.add(Server)
    spare.peer_port = vacated_port
    assert "the node is prepared" in cluster.quorate("join", one.address, "--spare", *spare.location).stdout
    spare.serve("--data", spare.data)
    wait_for_state(spare, one, "spare")
    assert [id for id, member in one.members().items() if not member["removed"]] == [1, 2, 3, 4]


def test_node_is_listed_at_its_latest_port_for_clients(cluster):
    one, two, _ = cluster.serve()
    for _ in range(2):
        cluster.stop(one)
        one.port = cluster.port()
        one.serve(*one.location)
        until(lambda: two.members()[1]["address"] == one.address)

    cluster.leader()


def test_restarted_spare_finds_the_leader_of_an_idle_cluster(cluster):
    spare = join(cluster.serve()[0], "--spare", state="spare")
    for _ in range(2):
        cluster.stop(spare)
        time.sleep(2)
        spare.start()
        spare.wait_until_serving()


def test_node_moves_after_its_peers_were_replaced(cluster):
    *others, last = cluster.serve()
    for node in others:
        node.wipe()
        node.start()
        wait_for_state(node, last)

    cluster.stop(last)
    move(last)
    until(lambda: all(knows_address(node, last) for node in others))


def test_moved_node_finds_a_leader_that_joined_while_it_was_down(cluster):
    one, two, three = cluster.serve()
    cluster.stop(two)
    new = join(three, "--replace", one.peer_address)
    assert one.process.wait() == REMOVED
    until(lambda: new.quorate("members", "transfer", new.address, status=None).returncode == 0)

    # Its only known peer cannot store the new address, and serves all the same.
    obstacle = three.data / "identity.json.new"
    obstacle.unlink()
    obstacle.mkdir()
    with writing(new):
        move(two)
    until(lambda: "cannot write" in three.log.read_text())
    cluster.stop(three)
    three.start()
    three.wait_until_serving()

    cluster.stop(three)
    obstacle.rmdir()
    three.start()
    until(lambda: knows_address(three, two))
