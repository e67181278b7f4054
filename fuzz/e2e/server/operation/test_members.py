"""Hosts join, leave and change their roles on an operator's command."""

from cluster import Server, until
from server.actions import REMOVED, join, wait_for_state


def test_new_host_replaces_a_dead_one_with_one_command(cluster):
    one, two, dead = cluster.serve()
    dead.kill()

    new = cluster.add(Server)
    new.serve("--join", f"{dead.address},{two.address}", "--replace", 3, *new.location)
    wait_for_state(new, one)
    assert one.members()[3]["removed"]


def test_emptied_host_that_joins_replaces_itself(cluster):
    one, _, three = cluster.serve()
    three.wipe()

    join(one, node=three)
    assert three.id > 3
    assert one.members()[3]["removed"]


def test_node_is_removed_through_itself_and_says_how_to_return(cluster):
    one, two, _ = cluster.serve()
    assert two.quorate("members", "remove", 2).stdout.endswith("node 2: removed\n")
    status, output = two.process.result()
    assert status == REMOVED
    assert "was removed: let it rejoin with its directory, or let it join with an empty one" in output

    two.wipe()
    join(one, node=two)


def test_preferred_node_leads_and_an_avoided_one_does_not(healthy):
    one = healthy.nodes[0]
    one.quorate("members", "leadership", 2, "preferred")
    until(lambda: one.status()["leader"] == 2)
    one.quorate("members", "leadership", 2, "avoided")
    until(lambda: one.status()["leader"] in (1, 3))
    one.quorate("members", "leadership", 2, "normal")


def test_learner_serves_without_a_vote(cluster):
    one, _, three = cluster.serve()
    one.quorate("members", "demote", 3)
    assert not one.members()[3]["votes"]
    assert three.client().set("learner", "writes")

    one.quorate("members", "promote", 3)
    wait_for_state(three, one)


def test_impossible_change_is_refused_with_the_reason(healthy):
    assert "node 99 is not a member" in healthy.nodes[0].quorate("members", "remove", 99, status=1).stderr
    assert "contains no node" in healthy.quorate("serve", "--data", "new", status=1).stderr
