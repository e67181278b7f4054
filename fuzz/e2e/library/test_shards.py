"""Operates machines of shards, the example `shard_drill`, with the command line."""

import itertools
import json
import os
import re
import shutil
import time
from pathlib import Path

import pytest

from cluster import LOOPBACK, until
from library.examples import Deployment, start_ready, try_request

# The shards of a machine follow its own port, and its status page has the last one.
PORTS = 100


class Site(Deployment):
    """Starts the founders, and leaves further machines to the test. Without shards, they are replicas."""

    def __init__(self, cluster, shards, machines=3, founders=3, has_tls=False):
        super().__init__(cluster, has_tls)
        self.program = cluster.program("examples/shard_drill")
        self.machines = [self.add(cluster.port(PORTS)) for _ in range(machines)]
        self.contacts = [node.peer_address for node in self.machines[:founders]]
        for node in self.machines:
            role = ["machine", node.peer_port, shards] if shards else ["replica", node.peer_port]
            node.command = [self.program, *role, *self.contacts]
        self.bootstrap(*self.machines[:founders])

    def client(self, *words):
        environment = self.environment("user-web")
        return self.cluster.spawn(self.program, *words, *self.contacts, environment=environment)

    def start_checker(self):
        """A client that counts until it gets a line, and then prints its total."""
        checker = self.client("check")
        assert checker.line() == "ready"
        until(lambda: int(self.total()) > 0)
        return checker

    def total(self):
        return self.client("total").line()

    def page(self):
        address = f"{LOOPBACK}:{self.machines[0].peer_port + PORTS - 1}"
        return json.loads(until(lambda: try_request(address, "/status"))[1])["sharding"]

    def settle(self, machines):
        def is_settled():
            status = self.page()
            is_healthy = not status["problems"] and all(shard["leader"] for shard in status["shards"])
            return is_healthy and status["is_balanced"] and len(status["machines"]) == machines

        until(is_settled, timeout=600)


@pytest.fixture
def site(cluster):
    return Site(cluster, shards=3, has_tls=True)


def test_machine_joins_and_is_drained(cluster):
    site = Site(cluster, shards=3, machines=4, has_tls=True)
    one, _, three, four = site.machines
    checker = site.start_checker()
    until(lambda: "add machines first" in site.quorate(f"drain {three.peer_address}", one, status=1))
    assert "quorate drain" in site.quorate("members remove 3", one, status=1)

    start_ready(four)
    site.settle(4)
    assert re.search(rf"{four.peer_address} +runs +\d", site.insist("status", one))
    assert json.loads(site.insist("status -o json", one))["move_count"] == 2

    assert "drained" in site.quorate(f"drain {four.peer_address}", four)
    assert not any(four.data.glob("shard*"))
    assert checker.ask("") == site.total()


def test_upgrade_needs_all_machines_and_is_final(site):
    one, _, three = site.machines
    for machine in site.machines:
        if machine is not one:
            until(lambda: "earlier release" in site.quorate("upgrade", one, status=1))
        machine.kill()
        machine.host.environment["RELEASE"] = "2"
        start_ready(machine)
    assert "version 2" in site.insist("upgrade", one)

    three.kill()
    three.host.environment["RELEASE"] = "1"
    assert "upgrade" in three.start().line()


def test_backup_without_one_machine_is_restored(site, tmp_path):
    one, two, three = site.machines
    total = site.start_checker().ask("")
    three.kill()
    assert "3 shards" in site.insist("backup all", one)
    assert len(json.loads(site.quorate("backup inspect all -o json"))["shards"]) == 3

    two.kill()
    until(lambda: "no leader in shard 0, 1, 2" in site.insist("status", one, status=3))
    site.set_aside(*site.machines)

    location = f"--data {one.data.name} --peer-address {one.peer_address}"
    (tmp_path / "short").write_bytes((tmp_path / "all").read_bytes()[:-100])
    assert "cannot be used" in site.quorate(f"restore short {location}", status=1)
    assert not one.data.exists()

    site.quorate(f"restore all {location}")
    start_ready(one, two, three)
    site.settle(3)
    assert site.total() == total


def test_single_shards_are_recovered_and_their_old_replicas_stop(site, cluster, tmp_path):
    one, *others = site.machines
    total = site.start_checker().ask("")
    site.insist("backup all", one)
    cluster.kill(*site.machines)

    (one.data / "shard-1").rename(tmp_path / "survivor")
    site.quorate(f"recover --from survivor --data {one.data.name}/shard-1 --accept-data-loss")
    site.quorate(f"restore all --data scratch --peer-address {one.peer_address}")
    shutil.rmtree(one.data / "shard-2")
    (tmp_path / "scratch/shard-2").rename(one.data / "shard-2")

    start_ready(*site.machines)
    until(lambda: sum("recovered without" in problem for problem in site.page()["problems"]) == 4)
    for machine, shard in itertools.product(others, ["shard-1", "shard-2"]):
        (machine.data / shard).rename(tmp_path / f"superseded-{machine.number}-{shard}")
    site.settle(3)
    assert site.total() == total


@pytest.mark.release
def test_three_machines_grow_to_nine_and_back_with_few_moves(cluster, tmp_path, record_property):
    site = Site(cluster, shards=12, machines=9)
    checker = site.start_checker()
    start_ready(*site.machines[3:])
    site.settle(9)
    until(lambda: all(len(list(machine.data.glob("shard*"))) == 4 for machine in site.machines))

    moves = site.page()["move_count"]
    for machine in site.machines:
        machine.kill()
        start_ready(machine)
        site.settle(9)
    assert site.page()["move_count"] == moves

    added = [machine.peer_address for machine in site.machines[3:]]
    cluster.quorate("drain", *added, "--connect", site.contacts[0], timeout=None)
    site.settle(3)
    assert checker.ask("") == site.total()
    assert len(list(tmp_path.glob("data-*/shard*"))) == 36
    # Each direction needs 24 moves.
    record_property("moves", site.page()["move_count"])
    assert site.page()["move_count"] <= 1.1 * 48


def work(machine):
    files = Path(f"/proc/{machine.process.pid}")
    ticks = sum(map(int, (files / "stat").read_text().split()[13:15]))
    return {
        "µs": ticks * 1e6 / os.sysconf("SC_CLK_TCK"),
        "applied commands": int(machine.process.ask("")),
        "bytes to the disk": int(re.search(r"write_bytes: (\d+)", (files / "io").read_text())[1]),
    }


@pytest.mark.benchmark
@pytest.mark.parametrize(("in_flight", "writes"), [(1728, 345_600), (144, 86_400)])
@pytest.mark.parametrize(("machines", "shards"), [(3, 0), (6, 2), (9, 3), (6, 12)])
def test_work_of_the_busiest_machine(cluster, record_property, machines, shards, in_flight, writes):
    site = Site(cluster, shards, machines, founders=machines)
    if shards:
        time.sleep(4)  # the leaders move to their machines first
    leader = None if shards else json.loads(site.insist("status -o json", site.machines[0]))["leader"]
    contact = next(machine for machine in site.machines if shards or machine.id == leader)

    before = [work(machine) for machine in site.machines]
    load = ["load", "sharded" if shards else "unsharded", in_flight, writes, contact.peer_address]
    cluster.run(site.program, *load, timeout=None)
    after = [work(machine) for machine in site.machines]
    for unit in before[0]:
        most = max(end[unit] - start[unit] for start, end in zip(before, after))
        record_property(f"{unit} for each write", round(most / writes, 2))
