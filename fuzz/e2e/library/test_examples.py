"""The small examples of the library print what their pages say."""

import shutil

import pytest

from cluster import until
from library.examples import add_replicas, bootstrap

pytestmark = pytest.mark.smoke


@pytest.mark.xdist_group("fixed-ports")
def test_steps_of_the_tutorial(cluster, tmp_path):
    def run(words):
        return cluster.spawn(cluster.program("examples/tutorial"), *words.split())

    assert run("init 7501").wait() == 0
    one, two, three = [run(f"node {port}") for port in (7501, 7502, 7503)]
    assert [one.line(), two.line(), three.line()] == ["7501 is ready", "7502 is ready", "7503 is ready"]
    assert run("reserve 7 Ann").line() == "reserved: true"
    assert run("reserve 7 Bob").line() == "reserved: false"
    assert run("show").line() == '{7: "Ann"}'

    one.close()
    assert run("reserve 8 Bob").line() == "reserved: true"
    shutil.rmtree(tmp_path / "data-7501")
    assert run("node 7501").line() == "7501 is ready"

    three.close()
    assert run("node 7504 replaces 127.0.0.1:7503").line() == "7504 is ready"
    assert run("show").line() == '{7: "Ann", 8: "Bob"}'


def test_program_of_the_readme_gives_a_seat_to_one_node(cluster):
    cluster.quorate("certificates", "issue", "127.0.0.1", "--operator", "ann")
    nodes = add_replicas(cluster, "seats", lambda node: [node.data, "certificates/127.0.0.1"])
    processes = bootstrap(*nodes, options=["--tls", "certificates/operator-ann"])
    outcomes, holders = zip(*(process.line().split("; ") for process in processes))
    assert sorted(outcomes) == [f"seat 7 is mine: {outcome}" for outcome in ("false", "false", "true")]
    assert len(set(holders)) == 1


@pytest.mark.xdist_group("fixed-ports")
def test_saga_transfers_between_shards_and_refunds(cluster):
    bank = cluster.spawn(cluster.program("examples/bank"))
    assert bank.line().split()[-1] != bank.line().split()[-1], "the accounts share a shard"
    assert bank.line() == '30 from ann to bob: Done, {"ann": 70, "bob": 130}'
    assert bank.line() == '50 from ann to nobody: Undone, {"ann": 70, "bob": 130}'


def test_empty_node_without_a_logger_names_the_command(cluster):
    node = add_replicas(cluster, "smol")[0]
    process = node.start()
    until(lambda: "`quorate init" in process.output())
    assert "`quorate init" in cluster.quorate("status", "--connect", node.peer_address, status=3).stderr


def test_nodes_on_smol_count_and_heal(cluster):
    nodes = add_replicas(cluster, "smol")
    assert sorted(process.line() for process in bootstrap(*nodes)) == ["Ok(1)", "Ok(2)", "Ok(3)"]

    nodes[0].wipe()
    assert nodes[0].start().line() == "Ok(4)"
