"""The load of the fault test, with timers and with client programs of both releases."""

import contextlib
import functools
import random
import time

from cluster import repeating
from faults.checks import Verdict
from faults.history import Failure, select
from faults.round import ask, call_the_roll
from faults.workload import Workload
from upgrades.clients import start_client
from upgrades.timers import timers_of

TIMER_PAUSE_SECONDS = 0.3
TIMERS_PER_CONNECTION = 4
CLIENT_PAUSE_SECONDS = 2


class Load:
    def __init__(self, site, seed):
        self.site = site
        self.rng = random.Random(seed)
        self.workload = Workload(site)
        self.timers = timers_of(site)
        releases = site.releases._asdict().items()
        self.clients = [start_client(site, release, f"held-{name}") for name, release in releases]

    @contextlib.contextmanager
    def running(self):
        """Each node gets writes, reads and requests for locks during the `with` block."""
        actions = [
            functools.partial(self.workload.run_client, index, self.step, random.Random(self.rng.random()))
            for index in range(len(self.site.members))
        ]

        with repeating(*actions, self.start_timers, self.use_a_client):
            try:
                yield
            finally:
                self.workload.is_over.set()

    def step(self, node, connection, rng):
        steps = [self.workload.write_list, self.workload.read_list, self.workload.use_lock]
        [step] = rng.choices(steps, weights=[6, 2, 1])
        step(node, connection, rng)

    def start_timers(self):
        time.sleep(TIMER_PAUSE_SECONDS)
        with contextlib.suppress(Failure), self.rng.choice(self.site.members).connect() as connection:
            for _ in range(TIMERS_PER_CONNECTION):
                self.timers.start(connection)

    def use_a_client(self):
        time.sleep(CLIENT_PAUSE_SECONDS)
        with contextlib.suppress(Failure):
            self.rng.choice(self.clients).work(self.workload)

    def check(self):
        """All nodes serve the same data, and each client works and still holds its first grant."""
        site = self.site
        call_the_roll(site, self.workload)
        for node in site.members:
            site.insist(f"timers on {node}", ask, node, lambda _, connection: self.timers.check(connection))

        for client in self.clients:
            site.insist(f"a client of {client.release}", client.work, self.workload)
            assert client.holds_its_lock()
            for node in site.members:
                site.insist_on(client.release, node, "status")
                assert site.tokens(client.release, node, client.lock) == [client.token]
        assert site.alarms() == []

    def judge(self):
        """Reads each list on each node, and applies the checks of the fault test to the history."""
        site = self.site
        keys = sorted({append["key"] for append in select(site.history, "append")})

        def read_all(node, connection):
            for key in keys:
                self.workload.read(node, connection, key)

        for node in site.members:
            site.insist(f"reads on {node}", ask, node, read_all)

        verdict = Verdict(site.history, site.releases.new / "linearizable")
        assert not verdict.violations, str(verdict)
        assert not verdict.exceptions
