#!/usr/bin/env python3
"""Operates the nodes of the library's tutorial with nothing but the command line, without and with TLS.

    cargo build -p quorate-tokio -p quorate-server --examples --bins
    adapters/tokio/e2e/operations.py target/debug

The example `drill` is the second release of that program. With TLS, it also stands in for the first one.
"""

import contextlib
import hashlib
import http.client
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import traceback

from run import TIMEOUT, equal, until

FIRST_NODES = [7501, 7502, 7503]
HTTP_OFFSET = 100


class Service:
    def __init__(self, target, directory, has_tls):
        self.target = target
        self.directory = directory
        self.has_tls = has_tls
        self.release = 1
        self.nodes = {}
        self.seats = {}
        if has_tls:
            self.quorate("certificates issue 127.0.0.1 --user web --operator ann")

    def program(self, certificate, arguments, **options):
        example = "tutorial" if self.release == 1 and not self.has_tls else "drill"
        environment = {**os.environ, "RELEASE": str(self.release), "USER": "ann"}
        if self.has_tls:
            environment["TLS"] = f"certificates/{certificate}"
        command = [self.target / "examples" / example, *arguments.split()]
        return subprocess.Popen(command, cwd=self.directory, env=environment, text=True, **options)

    def spawn(self, port):
        with open(self.directory / f"{port}.log", "w") as log:
            self.nodes[port] = self.program("127.0.0.1", f"node {port}", stdout=log, stderr=log)
        return self.nodes[port]

    def start(self, *ports):
        for port in ports:
            self.spawn(port)
        for port in ports:
            until(lambda: "is ready" in self.log(port) or self.nodes[port].poll() is not None)
            assert "is ready" in self.log(port), self.log(port)

    def kill(self, *ports):
        for port in ports or list(self.nodes):
            node = self.nodes.pop(port)
            node.kill()
            node.wait()

    def log(self, port):
        return (self.directory / f"{port}.log").read_text()

    def call(self, arguments):
        return self.program("user-web", arguments, stdout=subprocess.PIPE).communicate(timeout=TIMEOUT)[0]

    def reserve(self):
        seat = len(self.seats) + 1
        until(lambda: self.call(f"reserve {seat} guest{seat}") == "reserved: true\n")
        self.seats[seat] = f"guest{seat}"

    def check_seats(self):
        equal(until(lambda: self.call("show")).strip(), str(self.seats).replace("'", '"'))

    def run(self, words):
        environment = {**os.environ, "SUDO_USER": "ann"}
        command = [self.target / "quorate", *words.split()]
        return subprocess.run(
            command, cwd=self.directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT
        )

    def quorate(self, words, status=0):
        done = self.run(words)
        assert done.returncode == status, done
        # A path is not broken, so that it can be copied.
        too_long = [line for line in done.stdout.splitlines() if len(line) > 80 and " " in line]
        assert "json" in words or not too_long, done.stdout
        return done.stdout if status in (0, 3) else done.stderr

    def at(self, port, certificate="operator-ann"):
        return f"--connect 127.0.0.1:{port}" + (f" --tls certificates/{certificate}" if self.has_tls else "")

    def insist(self, words, port=7501):
        """Repeats a command that does no harm twice, since a busy machine may cause an election."""
        return until(lambda: (done := self.run(f"{words} {self.at(port)}")).returncode == 0 and done.stdout)

    def states(self):
        members = json.loads(self.insist("members -o json"))
        return {member["id"]: member["state"] for member in members if not member["removed"]}

    def set_aside(self):
        """Stops all nodes, and renames each directory data-N to old-N."""
        self.kill()
        for old in self.directory.glob("old-*"):
            shutil.rmtree(old)
        for data in self.directory.glob("data-*"):
            data.rename(data.with_name(data.name.replace("data", "old")))

    def files(self, name):
        paths = [path for path in (self.directory / name).rglob("*") if path.is_file()]
        return {path: hashlib.md5(path.read_bytes()).digest() for path in paths}


def says(text, expected):
    assert expected in text, f"{text!r} lacks {expected!r}"


def status(service):
    """one node shows all three, and only to an operator"""
    service.start(*FIRST_NODES)
    service.reserve()
    until(lambda: json.loads(service.insist("status -o json"))["redundancy"]["running"] == 3)

    says(service.quorate("inspect data-7501", 1), "in use")
    if service.has_tls:
        for other in ["user-web", "127.0.0.1"]:
            says(service.quorate(f"members remove 3 {service.at(7501, other)}", 1), "not an operator's")
        says(service.quorate("members remove 3 --connect 127.0.0.1:7501", 1), "--tls")
    equal(service.states(), {1: "member", 2: "member", 3: "member"})


def members(service):
    """a machine is replaced, a read replica is added, and the log names who did it"""
    service.kill(7503)
    says(service.quorate(f"members remove 2 {service.at(7501)}", 1), "because node 3 is down")
    service.start(7504)
    says(service.quorate(f"members remove 3 {service.at(7501)}"), "node 3: removed")
    assert re.search(r'user="ann.*members remove 3', service.log(7501)), service.log(7501)

    service.start(7505)
    service.insist("members demote 5")
    equal(service.states(), {1: "member", 2: "member", 4: "member", 5: "learner"})
    says(service.insist("members transfer 4", 7505), "node 4 leads")
    service.reserve()


def backup(service):
    """a backup from the read replica is restored, and a damaged one is refused"""
    service.insist("backup seats.backup", 7505)
    says(service.quorate("backup inspect seats.backup"), "the application 'Seats'")
    service.set_aside()

    (service.directory / "cut.backup").write_bytes((service.directory / "seats.backup").read_bytes()[:-3])
    says(service.quorate("restore cut.backup --data data-7502", 1), "cut.backup cannot be used")
    assert not (service.directory / "data-7502").exists()
    says(service.quorate("restore seats.backup --data old-7501", 1), "not empty")

    service.quorate("restore seats.backup --data data-7502")
    service.start(7502)
    service.start(7501, 7503)
    service.check_seats()


def lost_majority(service):
    """the last node is recovered, and its directory stays as it is"""
    service.kill(7501)
    service.reserve()
    service.kill(7502)
    until(lambda: service.run(f"status {service.at(7503)}").returncode == 3)
    says(service.quorate("recover --from data-7503 --data new --accept-data-loss", 1), "in use")

    service.set_aside()
    before = service.files("old-7503")
    equal(json.loads(service.quorate("inspect old-7503 -o json"))["application"], "Seats")
    says(service.quorate("recover --from old-7503 --data data-7501", 1), "nothing was changed")
    service.quorate("recover --from old-7503 --data data-7501 --accept-data-loss")
    service.start(7501)
    service.start(7502, 7503)
    service.check_seats()
    equal(service.files("old-7503"), before)

    for snapshot in (service.directory / "old-7503").glob("*.snapshot"):
        snapshot.write_bytes(snapshot.read_bytes().replace(b"guest1", b"guest9"))
    says(service.quorate("inspect old-7503", 3), "damage:")


def upgrade(service):
    """an upgrade is finished once all nodes run the release, whose pages answer"""
    service.release = 2
    for port in FIRST_NODES:
        if port == 7503:
            says(service.quorate(f"upgrade {service.at(7501)}", 1), "earlier release")
        service.kill(port)
        service.start(port)
    until(lambda: "`quorate upgrade` activates version 2" in service.insist("status"))
    service.insist("upgrade")
    equal(json.loads(service.insist("status -o json"))["version"], 2)

    def get(path):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 7501 + HTTP_OFFSET)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode()

    until(lambda: get("/livez") == get("/readyz") == "ok\n")
    says(get("/metrics"), "quorate_members 3")
    equal(json.loads(get("/status"))["application"], "Seats")


def locks(service):
    """a lock is listed and broken"""
    service.nodes["holder"] = service.program("user-web", "hold report", stdout=subprocess.PIPE)
    until(lambda: "report" in service.insist("locks"))
    service.quorate(f"locks break other {service.at(7502)}", 4)
    service.quorate(f"locks break report {service.at(7502)}")
    says(service.nodes["holder"].communicate(timeout=TIMEOUT)[0], "not held")
    equal(json.loads(service.insist("locks -o json")), [])


def panic(service):
    """the service returns without a command that panics, and with all others"""
    service.reserve()
    service.nodes["client"] = service.program("user-web", "reserve 0 Mallory", stderr=subprocess.DEVNULL)
    port = until(lambda: next((port for port in FIRST_NODES if service.nodes[port].poll()), None))
    index = re.search(r"--command (\d+)", service.log(port))[1]
    service.set_aside()

    shown = service.quorate(f"inspect old-{port} --command {index}")
    says(shown, "Mallory")
    name = re.search(r"--skip (\S+)", shown)[1]
    recover = "recover --from old-7501,old-7502,old-7503 --data data-7501 --accept-data-loss"

    service.quorate(recover)
    planned = service.files("data-7501")
    equal(service.spawn(7501).wait(TIMEOUT), 1)
    says(service.log(7501), f"skip the command {name}")
    equal(service.files("data-7501"), planned)
    shutil.rmtree(service.directory / "data-7501")

    says(service.quorate(f"{recover} --skip {index}:0", 1), "has no command")
    service.quorate(f"{recover} --skip {name}")
    service.start(7501)
    service.start(7502, 7503)
    service.reserve()
    service.check_seats()


def main():
    target = pathlib.Path(sys.argv[1]).resolve()
    steps = [status, members, backup, lost_majority, upgrade, locks, panic]
    passed = 0
    for has_tls in [False, True]:
        with tempfile.TemporaryDirectory() as directory:
            service = Service(target, pathlib.Path(directory), has_tls)
            try:
                for step in steps:
                    step(service)
                    print(f"ok      {step.__doc__}" + (" [TLS]" if has_tls else ""), flush=True)
                    passed += 1
            except Exception:
                print(f"FAILED  {step.__doc__}\n{traceback.format_exc()}", flush=True)
            finally:
                service.kill()

    failed = 2 * len(steps) - passed
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
