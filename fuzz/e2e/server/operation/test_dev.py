"""`quorate dev` shows its cluster on a terminal, and kills or restarts a node with a key."""

import time

import pytest

from cluster import Server, is_listening, until
from server.actions import LONG_MILLIS, acquire, open_session
from server.terminal import Dev


@pytest.fixture
def dev(cluster):
    first_port = cluster.port(3)
    for port in range(first_port, first_port + 3):
        cluster.add(Server).port = port
    return Dev(cluster, "--port", first_port)


def restart_killed(dev):
    def all_run():
        # A key has no effect while its node still stops.
        for node in dev.nodes("killed"):
            dev.press(node)
        time.sleep(1)
        return dev.nodes("leader") and not dev.nodes("killed")

    until(all_run)


def slot_owners(node):
    return [owner[1] for _, _, owner, *_ in node.client().execute_command("CLUSTER SLOTS")]


@pytest.mark.smoke
def test_screen_explains_itself_and_shows_locks_of_both_kinds(cluster, dev):
    client = cluster.nodes[0].wait_until_serving()
    client.set("backup", "me", nx=True, px=LONG_MILLIS)
    for line in [
        "term     Raft term",
        "Keys: 1-3 kill or restart that node, q stops",
        f"lock backup: a Redis client, token {client.execute_command('FENCE', 'backup')},",
        f"lock job: ann, token {acquire(client, open_session(client), 'job', 0, 'VALUE', 'ann')},",
    ]:
        until(lambda: line in dev.screen.frame)


def test_key_kills_and_restarts_the_leader(cluster, dev):
    number, term = until(lambda: dev.nodes("leader")).popitem()
    killed = cluster.nodes[number - 1]
    one, two = cluster.others(killed)
    dev.press(number)
    until(lambda: number in dev.nodes("killed") and not is_listening(killed.port))
    until(lambda: max(dev.nodes("leader").values(), default=0) > term)
    until(lambda: slot_owners(one) == slot_owners(two) == [one.port, two.port])
    assert one.client().set("dev", "written")

    until(lambda: "is degraded\n- 2 of 3 voters available" in two.quorate("status", status=None).stdout)
    restart_killed(dev)
    assert killed.wait_until_serving().get("dev") == b"written"


def test_idle_leader_steps_down_without_its_followers(dev):
    time.sleep(3)
    leader, _ = until(lambda: dev.nodes("leader")).popitem()
    for node in {1, 2, 3} - {leader}:
        dev.press(node)

    until(lambda: len(dev.nodes("killed")) == 2 and not dev.nodes("leader"))
    restart_killed(dev)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_others_outlive_a_removed_node_and_start_again(cluster, dev, role):
    number, _ = until(lambda: dev.nodes(role)).popitem()
    removed = cluster.nodes[number - 1]
    one, two = cluster.others(removed)
    notice = f"node {number} was removed; to start over, stop and delete"

    one.wait_until_serving()
    one.quorate("members", "remove", removed.address)
    until(lambda: notice in dev.screen.frame and not is_listening(removed.port))
    assert one.wait_until_serving().set("dev", "written")
    dev.press("q")
    assert dev.process.wait() == 0

    again = Dev(cluster, "--port", cluster.nodes[0].port)
    until(lambda: notice in again.screen.frame)
    assert "cluster of 2 nodes ready" in again.screen.frame
    assert two.wait_until_serving().get("dev") == b"written"


def test_each_way_to_stop_restores_the_terminal(cluster):
    port = cluster.port(3)
    for stop in (lambda: dev.press("q"), lambda: dev.press("\x03"), lambda: dev.process.terminate()):
        dev = Dev(cluster, "--port", port, "--data", "data")
        assert dev.mode() != dev.first_mode

        stop()
        assert dev.process.wait() == 0
        assert dev.mode() == dev.first_mode
