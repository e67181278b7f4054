"""Hosts join, leave and change their roles on an operator's command."""

import pytest

from cluster import Server, until
from server.actions import REMOVED, join, wait_for_state


def test_new_host_replaces_a_dead_one_with_one_command(cluster):
    one, two, dead = cluster.serve()
    dead.kill()

    new = cluster.add(Server)
    new.serve("--join", f"{dead.address},{two.address}", "--replace", dead.address, *new.location)
    wait_for_state(new, one)
    assert one.members()[3]["removed"]


def test_leftover_option_to_replace_spares_the_repaired_host(cluster):
    one, _, repaired = cluster.serve()
    repaired.wipe()
    new = join(one, "--replace", repaired.peer_address)
    until(lambda: one.members()[3]["removed"])
    join(one, node=repaired)

    new.wipe()
    join(one, "--replace", repaired.peer_address, node=new)
    assert not one.members()[repaired.id]["removed"]


def test_emptied_host_that_joins_replaces_itself(cluster):
    one, _, three = cluster.serve()
    three.wipe()

    join(one, node=three)
    assert three.id > 3
    assert one.members()[3]["removed"]


def test_node_is_removed_through_itself_and_says_how_to_return(cluster):
    one, two, _ = cluster.serve()
    assert two.quorate("members", "remove", two.address).stdout.endswith("node 2: removed\n")
    status, output = two.process.result()
    assert status == REMOVED
    assert "was removed: let it rejoin with its directory, or let it join with an empty one" in output

    two.wipe()
    join(one, node=two)


def test_preferred_node_leads_and_an_avoided_one_does_not(healthy):
    one, two, _ = healthy.nodes
    one.quorate("members", "leadership", two.peer_address, "preferred")
    until(lambda: one.status()["leader"] == 2)
    one.quorate("members", "leadership", two.peer_address, "avoided")
    until(lambda: one.status()["leader"] in (1, 3))
    one.quorate("members", "leadership", two.peer_address, "normal")


def test_learner_serves_without_a_vote(cluster):
    one, _, three = cluster.serve()
    one.quorate("members", "demote", three.peer_address)
    assert not one.members()[3]["votes"]
    assert three.client().set("learner", "writes")

    one.quorate("members", "promote", three.peer_address)
    wait_for_state(three, one)


@pytest.mark.parametrize("change", ["remove", "demote", "promote", "transfer"])
def test_number_is_refused_with_the_address_to_use(healthy, change):
    one, two, _ = healthy.nodes
    assert two.peer_address in one.quorate("members", change, two.id, status=1).stderr
    assert one.members()[two.id]["votes"]


def test_node_to_replace_is_not_named_by_a_number(healthy, tmp_path):
    one, two, _ = healthy.nodes
    refused = healthy.quorate("join", one.address, "--replace", two.id, "--data", tmp_path / "new", status=1)
    assert two.peer_address in refused.stderr
    assert not (tmp_path / "new").exists()


def test_impossible_change_is_refused_with_the_reason(healthy):
    assert "node 99 is not a member" in healthy.nodes[0].quorate("members", "remove", 99, status=1).stderr
    assert "contains no node" in healthy.quorate("serve", "--data", "new", status=1).stderr
