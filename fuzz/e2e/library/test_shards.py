"""Operates hosts of shards, the example `shard_drill`, with the command line."""

import json
import os
import re
import resource
import shutil
import socket
import time
from pathlib import Path

import pytest

from cluster import LOOPBACK, http_request, until
from library.examples import Deployment, start_ready, try_request

# The shards of a host follow its own port, and its status page has the last one.
PORTS = 100


def page_address(host):
    return f"{LOOPBACK}:{host.peer_port + PORTS - 1}"


class Site(Deployment):
    """Starts the founders, and leaves further hosts to the test. Without shards, they are replicas."""

    def __init__(self, cluster, shards, hosts=3, founders=3, has_tls=False):
        super().__init__(cluster, has_tls)
        self.program = cluster.program("examples/shard_drill")
        self.hosts = [self.add(cluster.port(PORTS)) for _ in range(hosts)]
        self.contacts = [node.peer_address for node in self.hosts[:founders]]
        for node in self.hosts:
            role = ["host", node.peer_port, shards] if shards else ["replica", node.peer_port]
            node.command = [self.program, *role, *self.contacts]
        self.bootstrap(*self.hosts[:founders])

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
        address = page_address(self.hosts[0])
        return json.loads(until(lambda: try_request(address, "/status"))[1])["sharding"]

    def recover(self, host, options=""):
        """Prepares the recovery of a stopped host, and returns the output."""
        old = host.data.rename(host.data.with_name(f"old-{host.number}"))
        words = f"recover --from {old.name} --data {host.data.name} {options}"
        assert "nothing was changed" in self.quorate(words, status=1)
        return self.quorate(f"{words} --accept-data-loss")

    def settle(self, hosts):
        def is_settled():
            status = self.page()
            is_healthy = not status["problems"] and all(shard["leader"] for shard in status["shards"])
            return is_healthy and status["is_balanced"] and len(status["hosts"]) == hosts

        until(is_settled, timeout=600)


@pytest.fixture
def site(cluster):
    return Site(cluster, shards=3, has_tls=True)


def test_host_joins_and_is_drained(cluster):
    site = Site(cluster, shards=3, hosts=4, has_tls=True)
    one, _, three, four = site.hosts
    checker = site.start_checker()
    until(lambda: "add hosts first" in site.quorate(f"drain {three.peer_address}", one, status=1))
    assert "quorate drain" in site.quorate(f"members remove {three.peer_address}", one, status=1)
    shard = f"--connect {LOOPBACK}:{one.peer_port + 1} --tls certificates/operator-ann"
    replica = f"{LOOPBACK}:{three.peer_port + 1}"
    assert "port of one shard" in site.quorate(f"members remove {replica} {shard}", status=1)
    assert "only shard 0" in site.quorate(f"backup half {shard}", status=1)

    start_ready(four)
    site.settle(4)
    assert re.search(rf"{four.peer_address} +runs +\d", site.insist("status", one))
    assert json.loads(site.insist("status -o json", one))["move_count"] == 2

    assert "drained" in site.quorate(f"drain {four.peer_address}", four)
    assert not any(four.data.glob("shard*"))
    assert checker.ask("") == site.total()


def test_upgrade_needs_all_hosts_and_is_final(site):
    one, _, three = site.hosts
    for node in site.hosts:
        if node is not one:
            until(lambda: "earlier release" in site.quorate("upgrade", one, status=1))
        node.kill()
        node.host.environment["RELEASE"] = "2"
        start_ready(node)
    assert "version 2" in site.insist("upgrade", one)

    three.kill()
    three.host.environment["RELEASE"] = "1"
    assert "upgrade" in three.start().line()


def test_backup_without_one_host_is_restored(site, tmp_path):
    one, two, three = site.hosts
    total = site.start_checker().ask("")
    three.kill()
    assert "3 shards" in site.insist("backup all", one)
    assert len(json.loads(site.quorate("backup inspect all -o json"))["shards"]) == 3

    two.kill()
    until(lambda: "no leader in shard 0, 1, 2" in site.insist("status", one, status=3))

    one.kill()
    one.host.environment["LOG"] = "1"
    one.start()
    until(lambda: "replica{shard=2}" in one.process.output())
    until(lambda: "shard 2: " in http_request(page_address(one), "/readyz")[1])
    assert http_request(page_address(one), "/readyz")[0] == 503
    assert http_request(page_address(one), "/livez")[0] == 200
    assert 'quorate_readable{shard="2"} 0' in http_request(page_address(one), "/metrics")[1]
    del one.host.environment["LOG"]
    site.set_aside(*site.hosts)

    location = f"--data {one.data.name} --peer-address {one.peer_address}"
    (tmp_path / "short").write_bytes((tmp_path / "all").read_bytes()[:-100])
    assert "cannot be used" in site.quorate(f"restore short {location}", status=1)
    assert not one.data.exists()

    site.quorate(f"restore all {location}")
    start_ready(one, two, three)
    site.settle(3)
    assert site.total() == total


def test_host_is_recovered_from_its_replicas_and_a_backup(site, cluster):
    one, *others = site.hosts
    total = site.start_checker().ask("")
    site.insist("backup all", one)
    cluster.kill(*site.hosts)
    site.set_aside(*others)
    shutil.rmtree(one.data / "shard-2")

    assert "shard-N" in site.quorate(f"inspect {one.data.name}", status=1)
    assert "whole host" in site.quorate(f"recover --from {one.data.name}/shard-1 --data new", status=1)
    printed = site.recover(one, "--backup all")
    assert re.search(r"1  this replica .*\n +2  the backup", printed) and "is replaced" in printed

    start_ready(*site.hosts)
    site.settle(3)
    assert site.total() == total


def test_lost_shard_is_left_out_of_a_backup_and_recovered_alone(site, cluster, tmp_path):
    one, two, three = site.hosts
    total = site.start_checker().ask("")
    site.insist("backup complete", one)
    cluster.kill(two, three)
    for host in two, three:
        shutil.rmtree(host.data / "shard-1")
        host.start()

    until(lambda: "no leader in shard 1:" in site.insist("status", one, status=3))
    assert "shard 1 was not copied" in site.quorate("backup all", one, status=1)
    site.quorate("backup all", one, status=1)
    assert not (tmp_path / "all").exists() and (tmp_path / "all.partial.2").exists()
    assert "lacks shard 1" in site.quorate("backup inspect all.partial", status=1)

    cluster.kill(*site.hosts)
    inspect = f"inspect {one.data.name}/shard-1 -o json"
    skipped = re.findall(r'"(\d+:[0-9a-f]{8})"', site.quorate(inspect))[-1]
    printed = site.recover(one, f"--lost shard-1 --backup all.partial --skip {skipped}")
    assert re.search(r"lose\n +1  this replica", printed) and "are not changed" in printed
    start_ready(*site.hosts)
    site.settle(3)
    assert int(site.total()) == int(total) - 1


def test_recovery_of_a_shard_that_serves_is_withdrawn(site):
    one, *_ = site.hosts
    checker = site.start_checker()
    one.kill()
    site.recover(one, "--lost shard-0")

    start_ready(one)
    assert (one.data / "replaced-shard-0.1").exists()
    assert checker.ask("") == site.total()


def connect_idle_client(port, application):
    """Sends the hello of a client. Returns the connection if the node has accepted it."""
    connection = socket.create_connection((LOOPBACK, port))
    connection.sendall((b"quorate\x03" + application + bytes(16) + b"\x02").ljust(289, b"\0"))
    reply = connection.recv(33, socket.MSG_WAITALL)
    if reply[32] == 0:
        return connection

    connection.close()
    return reply


def test_thousand_clients_lock_out_neither_peers_nor_operators(cluster):
    site = Site(cluster, shards=12)
    one, two, three = site.hosts
    resource.prlimit(one.process.pid, resource.RLIMIT_NOFILE, (1024, 1024))
    checker = site.start_checker()

    ports = range(one.peer_port, one.peer_port + 13)
    # The refusal of another application names the right one.
    applications = {port: connect_idle_client(port, bytes(8))[8:16] for port in ports}
    # Each client asks for the routes, and uses one shard.
    used = [port for client in range(1000) for port in (ports[0], ports[1 + client % 12])]
    attempts = [connect_idle_client(port, applications[port]) for port in used]
    accepted = [attempt for attempt in attempts if isinstance(attempt, socket.socket)]
    assert 300 < len(accepted) <= 384

    # The first host has to accept its peer again, and is then needed for each majority.
    two.kill()
    start_ready(two)
    three.kill()
    assert "the shards are degraded" in site.insist("status", one)
    total = int(site.total())
    until(lambda: int(site.total()) > total)
    assert checker.ask("") == site.total()
    for connection in accepted:
        connection.close()


@pytest.mark.release
def test_twelve_shards_grow_through_kills_and_keep_their_leases(cluster):
    site = Site(cluster, shards=12, hosts=6, has_tls=True)
    checker = site.start_checker()
    for host in site.hosts[3:]:
        host.start()

    for kill in range(7):
        time.sleep(4)
        host = site.hosts[kill % 6]
        host.kill()
        host.start()
    site.settle(6)
    assert checker.ask("") == site.total()


@pytest.mark.release
def test_three_hosts_grow_to_nine_and_back_with_few_moves(cluster, tmp_path, record_property):
    site = Site(cluster, shards=12, hosts=9)
    checker = site.start_checker()
    start_ready(*site.hosts[3:])
    site.settle(9)
    until(lambda: all(len(list(host.data.glob("shard*"))) == 4 for host in site.hosts))

    moves = site.page()["move_count"]
    for host in site.hosts:
        host.kill()
        start_ready(host)
        site.settle(9)
    assert site.page()["move_count"] == moves

    added = [host.peer_address for host in site.hosts[3:]]
    cluster.quorate("drain", *added, "--connect", site.contacts[0], timeout=None)
    site.settle(3)
    assert checker.ask("") == site.total()
    assert len(list(tmp_path.glob("data-*/shard*"))) == 36
    # Each direction needs 24 moves.
    record_property("moves", site.page()["move_count"])
    assert site.page()["move_count"] <= 1.1 * 48


def processor_seconds(host):
    ticks = Path(f"/proc/{host.process.pid}/stat").read_text().split()[13:15]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def work(host):
    files = Path(f"/proc/{host.process.pid}")
    return {
        "µs": processor_seconds(host) * 1e6,
        "applied commands": int(host.process.ask("")),
        "bytes to the disk": int(re.search(r"write_bytes: (\d+)", (files / "io").read_text())[1]),
    }


@pytest.mark.benchmark
@pytest.mark.parametrize(("in_flight", "writes"), [(1728, 345_600), (144, 86_400)])
@pytest.mark.parametrize(("hosts", "shards"), [(3, 0), (6, 2), (9, 3), (6, 12)])
def test_work_of_the_busiest_host(cluster, record_property, hosts, shards, in_flight, writes):
    site = Site(cluster, shards, hosts, founders=hosts)
    if shards:
        time.sleep(4)  # the leaders move to their hosts first
    leader = None if shards else json.loads(site.insist("status -o json", site.hosts[0]))["leader"]
    contact = next(host for host in site.hosts if shards or host.id == leader)

    before = [work(host) for host in site.hosts]
    load = ["load", "sharded" if shards else "unsharded", in_flight, writes, contact.peer_address]
    cluster.run(site.program, *load, timeout=None)
    after = [work(host) for host in site.hosts]
    for unit in before[0]:
        most = max(end[unit] - start[unit] for start, end in zip(before, after))
        record_property(f"{unit} for each write", round(most / writes, 2))
