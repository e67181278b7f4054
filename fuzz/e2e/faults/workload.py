"""Clients that append unique numbers to lists, read these lists, and take turns with locks."""

import contextlib
import itertools
import threading
import time

from faults.history import Failure
from faults.nemesis import LARGE_PACKET_BYTES

# Short lists bound the search for a linearization, however many outcomes are unknown.
APPENDS_PER_LIST = 6
LOCKS = ["lock-a", "lock-b"]
PAUSE_SECONDS = 0.15
RENEWAL_SECONDS = 0.5


def key_of(item):
    return f"list-{max(item, 0) // APPENDS_PER_LIST}"


class Workload:
    def __init__(self, site):
        self.site = site
        self.history = site.history
        self.items = itertools.count()
        self.last_item = 0
        self.is_over = threading.Event()

    def run_client(self, index, step, rng):
        """Repeats `step` on a node that runs, whether or not that node should serve.

        Each client keeps to one node. Otherwise all of them would soon wait for the faulty node.
        """
        while not self.is_over.wait(PAUSE_SECONDS):
            running = [node for node in self.site.nodes if node.process] or self.site.nodes
            node = running[index % len(running)]
            timeout = rng.choices([0.5, 2, 12], weights=[6, 3, 1])[0]
            via_client = rng.random() < 0.3

            with contextlib.suppress(Failure), node.connect(timeout, via_client) as connection:
                for _ in range(rng.randint(1, 10)):
                    step(node, connection, rng)
                    if self.is_over.wait(rng.uniform(0, 2 * PAUSE_SECONDS)):
                        return

    def write_list(self, node, connection, rng):
        self.append(node, connection, padding=2 * LARGE_PACKET_BYTES if rng.random() < 0.2 else 1)

    def read_list(self, node, connection, rng):
        self.read(node, connection, key_of(self.last_item - int(rng.expovariate(1 / APPENDS_PER_LIST))))

    def use_lock(self, node, connection, rng):
        self.hold(node, connection, rng.choice(LOCKS), renewals=rng.choice([0, 0, 0, 1, 1, 6]))

    def append(self, node, connection, padding=1):
        item = next(self.items)
        self.last_item = item
        with self.history.record("append", node=node.number, key=key_of(item), value=item):
            connection.append(key_of(item), str(item) + " " * padding)
        return item

    def read(self, node, connection, key):
        with self.history.record("read", node=node.number, key=key) as read:
            read["value"] = [int(word) for word in (connection.read(key) or "").split()]
        return read["value"]

    def hold(self, node, connection, key, renewals=0):
        """Records a grant, on which the client relies from its `return` to its `until`."""
        with self.history.record("acquire", node=node.number, key=key, until=0) as grant:
            grant["token"] = connection.acquire(key)

        try:
            for pause in [0] + [RENEWAL_SECONDS] * renewals:
                time.sleep(pause)
                asked = self.history.now()
                if lease := connection.lease():
                    grant["until"] = asked + lease
        except Failure:
            # A holder that is cut off uses the rest of its lease.
            time.sleep(max(grant["until"] - self.history.now(), 0))
            raise

        grant["until"] = min(grant["until"], self.history.now())
        connection.release()
