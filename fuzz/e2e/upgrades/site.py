"""The hosts and the operator of the fault test, with two releases to choose from."""

import contextlib
import json
import random
import re
import threading
from pathlib import Path
from typing import NamedTuple

from cluster import TIMEOUT, until
from faults.actions import Operator
from faults.history import Failure
from faults.round import Site, beside

# The `VERSION` of the program on the library. It is the same in both releases.
VERSION = 2
# A server then writes a snapshot after 32 MiB of log, which large values fill.
LOG_ON_DISK_MIB = 1024
LARGE_VALUE = "x" * 500_000
# The snapshots of the application's log, and not those of the member table or of the assignment of shards.
SNAPSHOTS = ["00000000000*-*.snapshot", "shard-*/00000000000*-*.snapshot"]


class Releases(NamedTuple):
    """The folders with the programs of the last release and of the checkout."""

    old: Path
    new: Path


class UpgradeSite(Site):
    """`programs` is the release of the operator's command line, and of each node that is added."""

    def __init__(self, releases, subject, seed):
        super().__init__(releases.old, subject)
        self.releases = releases
        self.operator = Operator(self, random.Random(seed))
        self.operator.oldest_release = VERSION
        self.callback(self.history.save, self.directory)

    @contextlib.contextmanager
    def supervised(self):
        is_over = threading.Event()
        with beside([(self.supervise, is_over)], is_over):
            yield

    def add_node(self):
        node = super().add_node()
        node.release = VERSION
        node.options = ["--log-on-disk", LOG_ON_DISK_MIB]
        return node

    def found(self, release):
        """Bootstraps three nodes, and returns them."""
        self.programs = release
        self.operator.bootstrap(3)
        return list(self.members)

    def switch(self, node, release):
        """Stops a node in order, and waits until it is ready with this release."""
        node.shut_down()
        node.programs = release
        self.operator.start(node)

    def switch_by_kill(self, node, release):
        with self.history.record("fault", name="kill", nodes=[node.number]), node.suffering("kill"):
            node.programs = release
        self.operator.start(node)

    def command(self, release, node, *arguments, status=0, **where):
        """Runs the command line of a release against a node."""
        return self.run(release / "quorate", *arguments, *node.connect_options(**where), status=status)

    def insist_on(self, release, node, *arguments, **where):
        """Repeats a command until it succeeds, and returns its output. Only a healthy `status` succeeds."""
        return until(lambda: self.command(release, node, *arguments, **where), ignore=AssertionError).stdout

    def report(self, release, node, *arguments, **where):
        return json.loads(self.insist_on(release, node, *arguments, "-o", "json", **where))

    def tokens(self, release, node, name):
        """The tokens of a lock's holders. Each shard lists its own locks, at a port of its own."""
        places = [{}]
        if self.subject == "shards":
            ports = [node.peer_port + 1 + shard for shard in range(node.COUNT)]
            places = [{"address": f"{node.host.address}:{port}"} for port in ports]

        locks = [lock for where in places for lock in self.report(release, node, "locks", name, **where)]
        return [holder["token"] for lock in locks for holder in lock["holders"]]

    def finish_upgrade(self):
        self.insist_on(self.releases.new, self.members[0], "upgrade")

    def alarms(self):
        """The lines of all logs that report a divergence or a panic."""
        logs = "".join(log.read_text(errors="replace") for log in self.directory.glob("*.log"))
        return re.findall(r".*(?:Q402|panicked at).*", logs)

    def await_snapshots(self):
        """Waits until each node has written one more snapshot. The cluster has to be under load."""
        before = {node: snapshots_of(node) for node in self.members}

        def have_written():
            if self.subject == "server":
                with self.members[0].connect() as connection:
                    connection.request("SET", "large", LARGE_VALUE, "PX", 1)
            return all(snapshots_of(node) - before[node] for node in self.members)

        until(have_written, 3 * TIMEOUT, ignore=Failure)


def snapshots_of(node):
    return {file for pattern in SNAPSHOTS for file in node.data.glob(pattern)}
