"""The faults of processes, disks and the network."""

import contextlib
import dataclasses
import itertools
import random
import time

NODE_FAULTS = ["kill", "pause", "slow-disk", "hung-disk", "full-disk"]
NETWORK_FAULTS = ["partition", "one-way", "bridge", "large-packets", "hang"]
LARGE_PACKET_BYTES = 1000


@dataclasses.dataclass
class Fault:
    name: str
    delay: float
    seconds: float
    # The members change, so the victims are drawn when the fault begins.
    seed: float

    def inject(self, site):
        time.sleep(self.delay)
        rng = random.Random(self.seed)
        nodes = list(site.members)
        rng.shuffle(nodes)

        most = len(nodes) if self.name in NODE_FAULTS else max(len(nodes) - 1, 1)
        count = rng.choice([1, 1, rng.randint(1, most)])
        victims = nodes[:count]

        record = site.history.record("fault", name=self.name, nodes=[node.number for node in victims])
        with record, contextlib.ExitStack() as active:
            for effect in self.effects(site.network, rng, victims, others=nodes[count:]):
                active.enter_context(effect)
            time.sleep(self.seconds)

    def effects(self, network, rng, victims, others):
        match self.name:
            case "partition":
                return [network.dropping(between(victims, others))]
            case "one-way":
                return [network.dropping(itertools.product(victims, others))]
            case "bridge":
                return [network.dropping(between(victims, others[1:]))]
            case "large-packets":
                return [network.dropping(between(victims, others), LARGE_PACKET_BYTES)]
            case "hang":
                share = rng.choice([0.3, 1])
                network.hang(between(victims, others), lambda _: rng.random() < share)
                return []
            case _:
                return [node.suffering(self.name) for node in victims]


def between(left, right):
    return [*itertools.product(left, right), *itertools.product(right, left)]


def draw_faults(rng, seconds):
    """Draws a few kinds of faults (swarm testing), and from these a schedule in which faults overlap."""
    names = rng.sample(NODE_FAULTS + NETWORK_FAULTS, rng.randint(2, 6))
    for _ in range(rng.randint(2, 2 + seconds // 2)):
        length = rng.uniform(0.1, seconds * rng.choice([0.1, 0.3, 0.5]))
        yield Fault(rng.choice(names), rng.uniform(0, seconds - length), length, rng.random())
