"""The example `own_loop` of quorate-disk: core's driver on tokio and UDP."""

import contextlib
import functools
import random
import socket
import time

import pytest

from cluster import LOOPBACK, repeating, until


class Nodes:
    """Three nodes of one service. The ID of a node is its port."""

    def __init__(self, cluster, service):
        self.cluster = cluster
        self.service = service
        first = cluster.port(6)
        self.ids = [first, first + 1, first + 2]
        self.modes = {}
        self.processes = {}
        for node in self.ids:
            self.add(node, ",".join(map(str, self.ids)))

    def command(self, node, mode):
        return self.cluster.program("examples/own_loop"), self.service, f"node-{node}", node, mode

    def add(self, node, mode):
        self.cluster.run(*self.command(node, "init"))
        self.modes[node] = mode
        self.start(node)

    def start(self, node):
        log = self.cluster.directory / f"{node}.log"
        self.processes[node] = self.cluster.spawn(*self.command(node, self.modes[node]), log=log)

    def kill(self, node):
        assert self.processes[node].poll() is None, "a node has stopped by itself"
        self.processes[node].close()

    def restart(self, nodes, meanwhile=lambda: None):
        for node in nodes:
            self.kill(node)
        meanwhile()
        for node in nodes:
            self.start(node)


class Client:
    def __init__(self, nodes, client_id):
        self.nodes = nodes
        self.id = client_id
        self.number = 0
        self.socket = nodes.cluster.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        self.socket.bind((LOOPBACK, 0))
        self.socket.settimeout(0.05)

    def ask(self, text, node=None):
        """Sends a request twice to one node or to all, and repeats that until it succeeds."""
        self.number += 1
        return until(lambda: self.attempt(text, node))

    def try_once(self, text, node):
        self.number += 1
        return self.attempt(text, node)

    def attempt(self, text, node):
        prefix = f"{self.number} ok "
        for receiver in 2 * ([node] if node else self.nodes.ids):
            self.socket.sendto(f"{self.id} {self.number} {text}".encode(), (LOOPBACK, receiver))
        with contextlib.suppress(TimeoutError):
            replies = iter(lambda: self.socket.recv(1500).decode(), None)
            return next(reply for reply in replies if reply.startswith(prefix)).removeprefix(prefix).strip()


def assert_linearizable(history):
    """Each `add` has added 1, so the replies give the only possible order, which must respect real time."""
    totals = sorted(total for total, request, _, _ in history if request != "get")
    assert totals == list(range(1, len(totals) + 1)), "each add takes effect once"

    latest_call = 0
    for total, request, called, returned in sorted(history):
        assert returned >= latest_call and total <= len(totals), f"`{request}` with {total} is out of order"
        latest_call = max(latest_call, called)


def wait_for_more(items, count):
    goal = len(items) + count
    until(lambda: len(items) >= goal)


@pytest.mark.parametrize("kills", [pytest.param(6, marks=pytest.mark.smoke), 300])
def test_counter_is_linearizable_through_kills_and_replacements(cluster, seed, record_property, kills):
    rng = random.Random(seed)
    nodes = Nodes(cluster, "counter")
    operator = Client(nodes, 0)
    history = []

    def call(client):
        request = random.choice(["add 1", "get"])
        called = time.monotonic()
        total = int(client.ask(request))
        history.append((total, request, called, time.monotonic()))

    with repeating(*(functools.partial(call, Client(nodes, number)) for number in (1, 2, 3))):
        for old in list(nodes.ids):
            for _ in range(kills // 3):
                victims = rng.sample(nodes.ids, rng.choice([1, 1, 1, 2, 3]))
                # After 300 calls, the victim needs a snapshot.
                missed = rng.choice([0, 10, 300]) if len(victims) == 1 else 0
                nodes.restart(victims, functools.partial(wait_for_more, history, missed))
                wait_for_more(history, rng.randrange(30))

            nodes.add(old + 3, "join")
            nodes.ids.append(old + 3)
            assert operator.ask(f"replace {old} {old + 3}") == "replaced"
            nodes.ids.remove(old)
            nodes.kill(old)

    assert_linearizable(history)
    assert {int(operator.ask("get", node)) for node in nodes.ids} == {max(history)[0]}
    record_property("operations", len(history))


@pytest.mark.smoke
def test_lock_is_renewed_and_passed_on_through_kills(cluster):
    nodes = Nodes(cluster, "locks")
    client = Client(nodes, 1)

    def holder(after, among):
        """Waits for a token above `after`, and returns it with its node."""

        def attempt():
            for node in among:
                if (token := client.try_once("token", node)) and int(token) > after:
                    return int(token), node

        return until(attempt)

    token, node = holder(0, nodes.ids)
    client.socket.sendto(b"\x01garbage", (LOOPBACK, node))
    until(lambda: "malformed datagram, 1 in all" in nodes.processes[node].line())
    # The lease lasts two seconds.
    time.sleep(5)
    assert client.ask("token", node) == str(token)

    client.ask(f"release {token}", node)
    later, successor = holder(token, nodes.ids)
    assert successor != node, "the first waiter is next"
    client.ask(f"release {token}", successor)
    assert client.ask("token", successor) == str(later), "a stale token releases nothing"

    nodes.kill(successor)
    token, _ = holder(later, [other for other in nodes.ids if other != successor])
    nodes.start(successor)
    nodes.restart(nodes.ids)
    holder(token, nodes.ids)


@pytest.mark.smoke
def test_each_payment_commits_once_through_kills(cluster, seed):
    rng = random.Random(seed)
    nodes = Nodes(cluster, "bank")
    client = Client(nodes, 1)
    balances = dict.fromkeys(nodes.ids, 100)
    payments = []

    def pay():
        payee, _, payer = sorted(balances, key=balances.get)
        amount = random.randint(1, 100)
        payments.append(client.ask(f"pay {payee} {amount}", payer))
        balances[payer] -= amount
        balances[payee] += amount

    with repeating(pay):
        for _ in range(20):
            wait_for_more(payments, 2)
            nodes.restart(rng.sample(nodes.ids, rng.randint(1, 3)))

    assert {node: int(client.ask("balance", node)) for node in nodes.ids} == balances
