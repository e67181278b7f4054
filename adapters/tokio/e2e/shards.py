#!/usr/bin/env python3
"""Runs machines of shards as processes, and operates them with the command line.

    cargo build -p quorate-tokio -p quorate-server --examples --bins
    adapters/tokio/e2e/shards.py target/debug [operations | scaling | work]...

`operations` is the default. The other two have 12 shards on up to nine machines, and need a release build.
"""

import contextlib
import http.client
import itertools
import json
import os
import pathlib
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import traceback

from run import TIMEOUT, Process, equal, until

PAGE_OFFSET = 99


def port(machine):
    return 18_000 + 100 * machine


def addresses(machines):
    return [f"127.0.0.1:{port(machine)}" for machine in machines]


class Site(contextlib.ExitStack):
    """Machines by their numbers, in a temporary directory."""

    def __init__(self, target, shards, founders=3, has_tls=False):
        super().__init__()
        self.stack = self
        self.target = target
        self.directory = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.shards = shards
        self.founders = addresses(range(founders))
        self.has_tls = has_tls
        self.release = 1
        self.machines = {}
        if has_tls:
            self.quorate("certificates issue 127.0.0.1 --user web --operator ann")

    def program(self, *arguments, certificate="user-web"):
        environment = {**os.environ, "RELEASE": str(self.release)}
        if self.has_tls:
            environment["TLS"] = f"certificates/{certificate}"
        return Process(self, "shard_drill", *arguments, env=environment)

    def spawn(self, machine):
        role = ["machine", port(machine), self.shards] if self.shards else ["replica", port(machine)]
        self.machines[machine] = self.program(*role, *self.founders, certificate="127.0.0.1")
        return self.machines[machine]

    def start(self, *machines):
        for process in [self.spawn(machine) for machine in machines]:
            process.ready()

    def restart(self, machine):
        self.machines[machine].kill()
        self.start(machine)

    def run(self, words):
        command = [self.target / "quorate", *words.split()]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=TIMEOUT)

    def quorate(self, words, status=0):
        done = self.run(words)
        assert done.returncode == status, done
        assert "json" in words or all(len(line) <= 80 for line in done.stdout.splitlines()), done.stdout
        return done.stdout + done.stderr

    def insist(self, words, machine=0):
        """Repeats a command that does no harm twice, since a busy machine may cause an election."""
        command = f"{words} {self.at(machine)}"
        return until(lambda: (done := self.run(command)).returncode == 0 and done.stdout)

    def at(self, machine):
        tls = "--tls certificates/operator-ann" if self.has_tls else ""
        return f"--connect 127.0.0.1:{port(machine)} {tls}"

    def page(self):
        return until(self.try_page)

    def try_page(self):
        connection = http.client.HTTPConnection("127.0.0.1", port(0) + PAGE_OFFSET, timeout=TIMEOUT)
        connection.request("GET", "/status")
        response = connection.getresponse()
        return response.status == 200 and json.load(response)["sharding"]

    def is_settled(self, count):
        status = self.page()
        is_healthy = not status["problems"] and all(shard["leader"] for shard in status["shards"])
        return is_healthy and status["is_balanced"] and len(status["machines"]) == count and status

    def settle(self, count):
        return until(lambda: self.is_settled(count))

    def total(self):
        return self.program("total", *self.founders).line()

    def data(self, machine):
        return self.directory / f"data-{port(machine)}"


def operations(target):
    """status, drain, upgrade, backup, restore and recovery work with TLS"""
    with Site(target, shards=3, has_tls=True) as site:
        site.start(0, 1, 2)
        checker = site.program("check", *site.founders).ready()
        third, fourth = addresses([2, 3])
        until(lambda: "add machines first" in site.quorate(f"drain {third} {site.at(0)}", status=1))
        assert "quorate drain" in site.quorate(f"members remove 3 {site.at(0)}", status=1)

        site.start(3)
        site.settle(4)
        assert re.search(rf"{fourth} +runs +\d", site.insist("status"))
        equal(json.loads(site.insist("status -o json"))["move_count"], 2)
        assert "drained" in site.quorate(f"drain {fourth} {site.at(3)}")
        equal(list(site.data(3).glob("shard*")), [])
        total = checker.ask("")
        equal(site.total(), total)

        upgrade(site)
        restore(site)
        equal(site.total(), total)
        recover(site)
        equal(site.total(), total)


def upgrade(site):
    site.release = 2
    site.restart(0)
    until(lambda: "earlier release" in site.quorate(f"upgrade {site.at(0)}", status=1))

    site.restart(1)
    site.restart(2)
    assert "version 2" in site.insist("upgrade")

    site.release = 1
    site.machines[2].kill()
    assert "upgrade" in site.spawn(2).line()
    site.release = 2


def restore(site):
    """Machine 2 is down during the backup."""
    assert "3 shards" in site.insist("backup all")
    equal(len(json.loads(site.quorate("backup inspect all -o json"))["shards"]), 3)

    site.machines[1].kill()
    until(lambda: "no leader in shard 0, 1, 2" in site.run(f"status {site.at(0)}").stdout)
    site.machines[0].kill()
    for machine in range(3):
        site.data(machine).rename(site.directory / f"old-{machine}")

    target = f"--data {site.data(0).name} --peer-address {site.founders[0]}"
    (site.directory / "short").write_bytes((site.directory / "all").read_bytes()[:-100])
    assert "cannot be used" in site.quorate(f"restore short {target}", status=1)
    assert not site.data(0).exists()

    site.quorate(f"restore all {target}")
    site.start(0)
    site.start(1, 2)
    site.settle(3)


def recover(site):
    """Shard 1 is recovered from one replica, and shard 2 from the backup. Their other replicas return."""
    for machine in range(3):
        site.machines[machine].kill()

    first = site.data(0)
    (first / "shard-1").rename(site.directory / "survivor")
    site.quorate(f"recover --from survivor --data {first.name}/shard-1 --accept-data-loss")
    site.quorate(f"restore all --data scratch --peer-address {site.founders[0]}")
    shutil.rmtree(first / "shard-2")
    (site.directory / "scratch/shard-2").rename(first / "shard-2")

    site.start(0, 1, 2)
    until(lambda: sum("recovered without" in problem for problem in site.page()["problems"]) == 4)
    for machine, shard in itertools.product([1, 2], ["shard-1", "shard-2"]):
        (site.data(machine) / shard).rename(site.directory / f"superseded-{machine}-{shard}")
    site.settle(3)


def scaling(target):
    """three machines grow to nine and drain back, under load and with kills"""
    with Site(target, shards=12) as site:
        site.start(0, 1, 2)
        checker = site.program("check", *site.founders).ready()

        site.start(*range(3, 9))
        kills = kill_until_settled(site, 9)
        grown = site.page()["move_count"]

        for machine in range(9):
            site.restart(machine)
            site.settle(9)
        equal(site.page()["move_count"], grown)

        drain = [target / "quorate", "drain", *addresses(range(3, 9)), *site.at(0).split()]
        draining = subprocess.Popen(drain, stdout=subprocess.DEVNULL)
        site.callback(draining.kill)
        until(lambda: site.page()["moves_left"])
        kills += kill_until_settled(site, 3)
        equal(draining.wait(TIMEOUT), 0)
        drained = site.page()["move_count"] - grown

        total = checker.ask("")
        equal(site.total(), total)
        equal(len(list(site.directory.glob("data-*/shard*"))), 36)
        print(f"        {grown} and {drained} moves for 24 each; {kills} kills; {total} commands, each once")
        assert grown + drained <= 1.1 * 48


def kill_until_settled(site, count):
    """Kills the source or the target of a move every few seconds. Returns the number of kills."""
    kills = 0
    while kills < 100 and until(lambda: site.page()["moves"] or site.is_settled(count)):
        moves = site.page()["moves"]
        if moves:
            victim = random.choice(moves)[random.choice(["from", "to"])]
            site.restart(addresses(range(9)).index(victim))
            kills += 1
            time.sleep(random.uniform(2, 5))
        elif site.is_settled(count):
            break
    return kills


def work(target):
    """the busiest of six or nine machines has a part of the work"""
    print("        machines  shards  in flight  us/write  applied/write  written B/write")
    figures = {}
    for in_flight, writes, sizes in [(1728, 345_600, [3, 6, 9]), (144, 86_400, [3, 6])]:
        shapes = [(3, 0)] + [(machines, 12) for machines in sizes]
        rounds = [[measure(target, *shape, in_flight, writes) for shape in shapes] for _ in range(3)]

        for (machines, shards), runs in zip(shapes, zip(*rounds)):
            micros, applied, written = map(statistics.median, zip(*runs))
            figures[machines, shards, in_flight] = micros, applied, written
            shape = f"{machines:16}{shards or '-':>8}{in_flight:11}"
            print(f"{shape}{micros:10.1f}{applied:15.3f}{written:17.0f}")

    for machines, limit in [(6, 0.55), (9, 0.37)]:
        for column in [1, 2]:
            assert figures[machines, 12, 1728][column] <= limit * figures[3, 12, 1728][column]
    assert figures[6, 12, 1728][0] <= 0.75 * figures[3, 0, 1728][0]


def measure(target, machines, shards, in_flight, writes):
    """The processor time, the applied commands and the written bytes of the busiest machine, per write."""
    with Site(target, shards, founders=machines) as site:
        site.start(*range(machines))
        if shards:
            # The leaders move to their machines first.
            time.sleep(4)
            contact = site.founders[0]
        else:
            contact = site.founders[json.loads(site.insist("status -o json"))["leader"] - 1]

        before = [sample(process) for process in site.machines.values()]
        kind = "sharded" if shards else "unsharded"
        equal(site.program("load", kind, in_flight, writes, contact).line(), "done")
        after = [sample(process) for process in site.machines.values()]
        used = [[end - start for start, end in zip(*pair)] for pair in zip(before, after)]
        return [max(column) / writes for column in zip(*used)]


def sample(process):
    files = pathlib.Path(f"/proc/{process.process.pid}")
    ticks = sum(map(int, (files / "stat").read_text().split()[13:15]))
    written = int(re.search(r"write_bytes: (\d+)", (files / "io").read_text())[1])
    return ticks * 1e6 / os.sysconf("SC_CLK_TCK"), int(process.ask("")), written


def main():
    target = pathlib.Path(sys.argv[1]).resolve()
    known = {part.__name__: part for part in [operations, scaling, work]}
    parts = [known[name] for name in sys.argv[2:] or ["operations"]]

    failed = 0
    for part in parts:
        try:
            part(target)
            print(f"ok      {part.__doc__}", flush=True)
        except Exception:
            print(f"FAILED  {part.__doc__}\n{traceback.format_exc()}", flush=True)
            failed += 1

    print(f"{len(parts) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
