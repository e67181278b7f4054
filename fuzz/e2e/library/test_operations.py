"""Operates the nodes of the library's tutorial with nothing but the command line, without and with TLS.

The example `drill` is the second release of that program. With TLS, it also stands in for the first one.
"""

import json
import re

import pytest

from cluster import files_in, http_request, until
from library.examples import Deployment, start_ready

pytestmark = pytest.mark.xdist_group("fixed-ports")


class Seats(Deployment):
    def __init__(self, cluster, has_tls):
        super().__init__(cluster, has_tls)
        self.program = cluster.program("examples/drill" if has_tls else "examples/tutorial")
        self.nodes = [self.add(port) for port in (7501, 7502, 7503)]
        self.guests = {}
        self.bootstrap(*self.nodes[:2])
        start_ready(self.nodes[2])
        self.reserve()

    def add(self, port):
        node = super().add(port)
        node.command = [self.program, "node", port]
        return node

    def update(self, *nodes):
        self.program = self.cluster.program("examples/drill")
        for node in nodes:
            node.kill()
            node.command[0] = self.program
            node.host.environment["RELEASE"] = "2"
            start_ready(node)

    def client(self, words):
        return self.cluster.spawn(self.program, *words.split(), environment=self.environment("user-web"))

    def reserve(self):
        seat = len(self.guests) + 1
        until(lambda: self.client(f"reserve {seat} guest{seat}").line() == "reserved: true")
        self.guests[seat] = f"guest{seat}"

    def resume(self):
        """Starts a restored node and the empty ones, which must have all guests."""
        start_ready(*self.nodes)
        self.reserve()
        assert self.client("show").line() == str(self.guests).replace("'", '"')

    def states(self):
        members = json.loads(self.insist("members -o json", self.nodes[0]))
        return {member["id"]: member["state"] for member in members if not member["removed"]}


@pytest.fixture(params=["plain", "TLS"])
def seats(request, cluster):
    return Seats(cluster, has_tls=request.param == "TLS")


@pytest.mark.smoke
def test_only_an_operator_is_served(cluster):
    seats = Seats(cluster, has_tls=True)
    members = {1: "member", 2: "member", 3: "member"}
    until(lambda: seats.states() == members)
    one = seats.nodes[0]
    removal = f"members remove {seats.nodes[2].peer_address}"
    for certificate in ("user-web", "127.0.0.1"):
        assert "not an operator's" in seats.quorate(removal, one, 1, certificate)
    assert "--tls" in seats.quorate(f"{removal} --connect {one.peer_address}", status=1)
    assert seats.states() == members


def test_host_is_replaced_and_the_log_names_the_operator(seats):
    one, two, three = seats.nodes
    until(lambda: json.loads(seats.insist("status -o json", one))["verdict"]["health"] == "healthy")
    three.kill()
    assert "because node 3 is down" in seats.quorate(f"members remove {two.peer_address}", one, status=1)

    start_ready(seats.add(7504))
    assert "node 3: removed" in seats.quorate(f"members remove {three.peer_address}", one)
    assert re.search(r'user="ann.*members remove 3', one.log.read_text())
    assert seats.states() == {1: "member", 2: "member", 4: "member"}
    seats.reserve()


def test_read_replica_transfers_the_leadership_and_makes_a_backup(seats, tmp_path):
    learner = seats.add(7504)
    start_ready(learner)
    seats.insist(f"members demote {learner.peer_address}", seats.nodes[0])
    assert seats.states()[4] == "learner"
    assert "node 3 leads" in seats.insist(f"members transfer {seats.nodes[2].peer_address}", learner)

    seats.insist("backup all", learner)
    assert "the application 'Seats'" in seats.quorate("backup inspect all")
    seats.set_aside(*seats.nodes, learner)

    (tmp_path / "short").write_bytes((tmp_path / "all").read_bytes()[:-3])
    assert "short cannot be used" in seats.quorate("restore short --data data-7502", status=1)
    assert not (tmp_path / "data-7502").exists()
    assert "not empty" in seats.quorate("restore all --data old-1", status=1)

    seats.quorate("restore all --data data-7502")
    seats.resume()


def test_last_node_is_recovered_and_its_directory_stays_unchanged(seats, tmp_path):
    one, two, three = seats.nodes
    # A node that has healed has a snapshot.
    three.wipe()
    start_ready(three)
    one.kill()
    seats.reserve()
    two.kill()
    seats.insist("status", three, status=3)
    assert "in use" in seats.quorate("inspect data-7503", status=1)
    assert "in use" in seats.quorate("recover --from data-7503 --data new --accept-data-loss", status=1)

    seats.set_aside(*seats.nodes)
    before = files_in(tmp_path / "old-3")
    assert json.loads(seats.quorate("inspect old-3 -o json"))["application"] == "Seats"
    assert "nothing was changed" in seats.quorate("recover --from old-3 --data data-7501", status=1)
    seats.quorate("recover --from old-3 --data data-7501 --accept-data-loss")
    seats.resume()
    assert files_in(tmp_path / "old-3") == before

    for snapshot in tmp_path.glob("old-3/*.snapshot"):
        snapshot.write_bytes(snapshot.read_bytes().replace(b"guest1", b"guest9"))
    assert "damage:" in seats.quorate("inspect old-3", status=3)


def test_upgrade_is_finished_once_all_nodes_run_the_release(seats):
    one, two, three = seats.nodes
    seats.update(one, two)
    assert "earlier release" in seats.quorate("upgrade", one, status=1)

    seats.update(three)
    until(lambda: "`quorate upgrade` activates version 2" in seats.insist("status", one))
    seats.insist("upgrade", one)
    assert json.loads(seats.insist("status -o json", one))["version"] == 2

    pages = "127.0.0.1:7601"
    until(lambda: http_request(pages, "/livez") == http_request(pages, "/readyz") == (200, "ok\n"))
    assert "quorate_members 3" in http_request(pages, "/metrics")[1]
    assert json.loads(http_request(pages, "/status")[1])["application"] == "Seats"


def test_lock_is_listed_and_broken(seats):
    one, two, _ = seats.nodes
    seats.update(*seats.nodes)
    holder = seats.client("hold report")
    until(lambda: "report" in seats.insist("locks", one))

    seats.quorate("locks break other", two, status=4)
    seats.quorate("locks break report", two)
    assert "not held" in holder.result()[1]
    assert json.loads(seats.insist("locks -o json", one)) == []


def test_recovery_skips_a_command_that_panics(seats):
    one = seats.nodes[0]
    seats.update(*seats.nodes)
    client = seats.client("reserve 0 Mallory")
    stopped = until(lambda: [node for node in seats.nodes if not node.is_running()])[0]
    index = re.search(r"--command (\d+)", stopped.process.output())[1]
    client.close()
    seats.set_aside(*seats.nodes)

    shown = seats.quorate(f"inspect old-{stopped.number} --command {index}")
    assert "Mallory" in shown
    name = re.search(r"--skip (\S+)", shown)[1]

    recover = "recover --from old-1,old-2,old-3 --data data-7501 --accept-data-loss"
    seats.quorate(recover)
    planned = files_in(one.data)
    assert one.start().wait() == 1
    assert f"skip the command {name}" in one.process.output()
    assert files_in(one.data) == planned

    one.wipe()
    assert "has no command" in seats.quorate(f"{recover} --skip {index}:0", status=1)
    seats.quorate(f"{recover} --skip {name}")
    seats.resume()
