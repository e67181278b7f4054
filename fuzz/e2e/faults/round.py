"""One round on a new cluster: faults and actions under load, and then the liveness phase.

`test_faults.py` runs this module in a sandbox, and checks the history that it leaves in its directory.
"""

import contextlib
import os
import random
import re
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

from cluster import Cluster
from faults.actions import Operator
from faults.checks import has_enough_successes
from faults.history import Failure, History, select
from faults.hosts import DELAYED_SYNCS, Network
from faults.nemesis import draw_faults
from faults.subjects import SUBJECTS
from faults.workload import LOCKS, Workload, key_of

# Without faults, all nodes have to serve within this time, and each step of the operator has to succeed.
SERVICE_SECONDS = 60
RETRY_SECONDS = 0.3


class Outage(Exception):
    pass


class Site(Cluster):
    """A cluster on hosts of its own, with its history."""

    def __init__(self, programs, subject):
        super().__init__(programs, Path.cwd())
        self.subject = subject
        self.history = History()
        self.network = Network(self)
        # The nodes that the operator wants in the cluster.
        self.members = []
        self.faults_end = 0

    def add_node(self):
        return self.add(SUBJECTS[self.subject], self.network.add_host(len(self.nodes) + 1))

    def operate(self, *arguments):
        """Runs `quorate`, and returns its output."""
        try:
            result = self.quorate(*arguments, status=None, timeout=SERVICE_SECONDS / 2)
        except subprocess.TimeoutExpired as error:
            raise Failure(error) from error

        with open("operator.log", "a") as log:
            print(f"--- ended at {self.history.now():.3f} s: quorate", *arguments, file=log)
            print(result.stdout + result.stderr, file=log)
        if result.returncode != 0:
            raise Failure(result.stderr.strip() or result.stdout)
        return result.stdout

    def insist(self, goal, attempt, *arguments, since=None):
        """Repeats an attempt until it succeeds, and returns its result."""
        deadline = max(since or self.history.now(), self.faults_end) + SERVICE_SECONDS
        reason = "no time was left"
        while self.history.now() < deadline:
            try:
                return attempt(*arguments)
            except Failure as error:
                reason = str(error)
            time.sleep(RETRY_SECONDS)

        self.history.note("outage", goal=goal, error=reason)
        raise Outage(f"{goal}: {reason}")

    def supervise(self, is_over):
        while not is_over.wait(0.05):
            for node in self.nodes:
                node.supervise()


@contextlib.contextmanager
def beside(tasks, is_over=None):
    """Runs each task, a function with its arguments, on a thread. Waits for the threads after the block."""
    threads = [threading.Thread(target=function, args=arguments) for function, *arguments in tasks]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        if is_over:
            is_over.set()
        for thread in threads:
            thread.join()


def ask(node, request, *arguments):
    with node.connect() as connection:
        return request(node, connection, *arguments)


def call_the_roll(site, workload):
    """Writes through each node, and then asks each node for all these writes."""

    def insist(node, *request, since=None):
        return site.insist(f"service on {node}", ask, node, *request, since=since)

    with site.history.record("liveness") as phase:
        items = {node.number: insist(node, workload.append, since=phase["call"]) for node in site.members}

    for node in site.members:
        sees = [peer for peer, item in items.items() if item in insist(node, workload.read, key_of(item))]
        site.history.note("roll-call", node=node.number, sees=sees)


def run(site, seed, seconds, actions):
    def check_warm():
        if not has_enough_successes(site.history):
            raise Failure("too few requests succeed")

    rng = random.Random(f"{site.subject} {seed}")
    operator = Operator(site, random.Random(rng.random()))
    operator.bootstrap(rng.choice([3, 3, 3, 4, 5, 5]), operator.any_first_start())

    workload = Workload(site)
    steps = [workload.write_list] * 5 + [workload.read_list] * 7 + [workload.use_lock] * 5
    clients = [(workload.run_client, *client, random.Random(rng.random())) for client in enumerate(steps)]
    faults = [(fault.inject, site) for fault in draw_faults(rng, seconds)]

    with beside(clients, workload.is_over):
        site.insist("service before the faults", check_warm)
        site.faults_end = site.history.now() + seconds
        with beside(faults), contextlib.suppress(Outage):
            operator.work(actions, seed)
        call_the_roll(site, workload)

    for key in LOCKS:
        site.insist(f"a grant of {key}", ask, rng.choice(site.members), workload.hold, key)
    for key in sorted({append["key"] for append in select(site.history, "append")}):
        site.insist(f"a read of {key}", ask, rng.choice(site.members), workload.read, key)


def main(programs, subject, seed, seconds, *actions):
    def abort(failure):
        traceback.print_exception(failure.exc_value)
        site.history.save(site.directory)
        os._exit(1)

    with Site(Path(programs), subject) as site:
        # Otherwise a round could pass after the end of its clients or its faults.
        threading.excepthook = abort
        site.callback(site.history.save, site.directory)
        is_over = threading.Event()
        with beside([(site.supervise, is_over)], is_over), contextlib.suppress(Outage):
            run(site, int(seed), int(seconds), actions)

        for log in site.directory.glob("*.log"):
            for line in re.findall(r"panicked at .*\n.*", log.read_text(errors="replace")):
                site.history.note("panic", log=log.name, said=line)
        of_network = {"drops": sum(site.network.drops), "hangs": site.network.hangs}
        site.history.note("effects", **of_network, delays=DELAYED_SYNCS.stat().st_size)


if __name__ == "__main__":
    main(*sys.argv[1:])
