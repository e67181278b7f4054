"""The programs whose power is cut: how each starts, what it has acknowledged, and how to see that it still
has that."""

import collections
import contextlib
import itertools
import re
import sqlite3
import threading
import time

import redis

from cluster import TIMEOUT, until
from library.examples import try_request

# The time between two writes of a client.
PAUSE = 0.3


class Lost(AssertionError):
    """An acknowledged write is missing, in whole or in part."""


def expect_none(what, found):
    if found:
        raise Lost(f"{what}: {len(found)}, such as {min(found)}")


class Store:
    """A program with a client at each node. A subclass has its `command`, a `write`, and a search for
    `missing` writes."""

    def __init__(self, scenario):
        self.scenario = scenario
        self.numbers = itertools.count()
        # The reply to each write, by its number.
        self.acknowledged = {}
        self.has_served = set()
        # Enlarges each write.
        self.padding = ""

    def start(self, node):
        node.execute(*self.command(node))
        threading.Thread(target=self.keep_writing, args=(node, node.process), daemon=True).start()

    def keep_writing(self, node, process):
        """Writes after a start and before a cut. With a steady load, a slow host would have ever more to
        replay."""
        while process.poll() is None:
            if (self.scenario.is_cut_near() or process not in self.has_served) and self.write_next(node):
                self.has_served.add(process)
            time.sleep(PAUSE)

    def write_next(self, node):
        number = next(self.numbers)
        if reply := self.write(node, number, self.padding):
            self.acknowledged[number] = reply
        return reply

    def serves(self, node):
        return node.process in self.has_served

    def writes(self):
        return len(self.acknowledged)

    def verify(self, nodes):
        acknowledged = self.acknowledged.copy()
        for node in nodes:
            expect_none(f"acknowledged writes that {node} lacks", self.missing(node, acknowledged))


class Server(Store):
    """Each write sets two keys, and takes the fencing token of a lock."""

    stories = ["join", "restore", "recover", "compact"]

    def command(self, node):
        founders = self.scenario.founders
        if node in founders:
            own = ["--data", node.data, "--listen", node.address]
            cluster = ",".join(f"{founder.number}={founder.peer_address}" for founder in founders)
            return ["quorate", "serve", "--id", node.number, "--cluster", cluster, *own]
        contacts = ["--join", ",".join(founder.address for founder in founders)] if founders else []
        return ["quorate", "serve", *node.location, *contacts]

    def ask(self, node, *commands):
        """Returns the replies, or `None` after any error."""
        with contextlib.suppress(redis.RedisError), node.client(retries=0) as client:
            return [client.execute_command(*command) for command in commands]

    def write(self, node, number, padding):
        began = time.monotonic()
        write = ["MSET", f"left {number}", number, f"right {number}", number]
        if self.ask(node, write + (["padding", padding] if padding else [])):
            # The client of another node may take the lock in between.
            replies = self.ask(
                node, ["DEL", "lock"], ["SET", "lock", number, "NX"], ["FENCE", "lock", number]
            )
            return began, time.monotonic(), replies and replies[-1]

    def missing(self, node, acknowledged):
        numbers = range(next(self.numbers))
        keys = [f"{side} {number}" for number in numbers for side in ("left", "right")]
        [values] = until(lambda: self.ask(node, ["MGET", *keys]))
        left, right = values[::2], values[1::2]
        expect_none(
            "transactions that have set one key of two", [at for at in numbers if left[at] != right[at]]
        )
        return [number for number in acknowledged if left[number] != b"%d" % number]

    def verify(self, nodes):
        super().verify(nodes)
        grants = sorted(
            (token, began, ended) for began, ended, token in self.acknowledged.copy().values() if token
        )
        pairs = itertools.combinations(grants, 2)
        stale = {low for (low, began, _), (high, _, ended) in pairs if low == high or ended < began}
        expect_none("fencing tokens that have not risen", stale)


class Sqlite(Store):
    """A `Replica` with a `StateMachine` of its own. Each write adds a row, which must be there exactly
    once."""

    stories = ["join", "join", "join", "compact"]

    def __init__(self, scenario):
        super().__init__(scenario)
        self.mutexes = collections.defaultdict(threading.Lock)

    def command(self, node):
        return [
            "examples/sqlite",
            node.data,
            node.peer_address,
            *(founder.peer_address for founder in self.scenario.founders),
        ]

    def ask(self, node, line):
        process = node.process
        with self.mutexes[process], contextlib.suppress(OSError, EOFError, ValueError):
            reply = process.ask(line)
            reply = process.line() if reply == "ready" else reply
            return reply.startswith("Ok") and reply

    def write(self, node, number, padding):
        return self.ask(
            node, f"CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES ({number}) -- {padding}"
        )

    def missing(self, node, acknowledged):
        reply = until(lambda: self.ask(node, "SELECT n FROM t"))
        rows = collections.Counter(map(int, re.findall(r"\d+", reply)))
        expect_none(f"writes that {node} has applied twice", [number for number in rows if rows[number] > 1])
        return acknowledged.keys() - rows.keys()


class Redb(Store):
    """A `Replica` on redb, the scheduler. Each write submits a job for tomorrow."""

    stories = ["join", "join", "join", "compact"]

    def command(self, node):
        founders = (founder.peer_address for founder in self.scenario.founders)
        return ["examples/scheduler", node.data, node.address, "no-hook", node.peer_address, *founders]

    def write(self, node, number, padding):
        reply = try_request(
            node.address, "/jobs", {"key": str(number), "delay_ms": 86_400_000, "payload": padding}
        )
        return reply and reply[0] == 200 and int(reply[1])

    def missing(self, node, acknowledged):
        # A later job may have taken the ID of a lost one.
        ids = collections.Counter(acknowledged.values())
        look_up = lambda id: until(lambda: try_request(node.address, f"/jobs/{id}"))
        return [
            number
            for number, id in acknowledged.items()
            if ids[id] > 1 or look_up(id) != (200, '"Scheduled"')
        ]


# The tables of the example, with accounts that never run empty, and a history of the committed changes.
BANK = """
PRAGMA journal_mode = WAL;
CREATE TABLE prepared (tx TEXT PRIMARY KEY, account INT, amount INT);
CREATE TABLE history (tx TEXT, account INT, amount INT);
CREATE TABLE accounts AS
    WITH ids(id) AS (SELECT 0 UNION SELECT id + 1 FROM ids WHERE id < 9)
    SELECT id, 1000000 AS balance FROM ids;
CREATE TRIGGER changed AFTER UPDATE ON accounts
    BEGIN INSERT INTO history VALUES (NULL, new.id, new.balance - old.balance); END;
CREATE TRIGGER ended AFTER DELETE ON prepared BEGIN UPDATE history SET tx = old.tx WHERE tx IS NULL; END;
"""


class Transfers:
    """`Transactions` between SQLite databases. Each process withdraws from its ten accounts in turn, and
    prints each outcome."""

    stories = ["join"]

    def __init__(self, scenario):
        # For each node its processes, each with the withdrawals that were known before it started.
        self.runs = collections.defaultdict(list)
        self.scenario = scenario

    def start(self, node):
        if not self.runs[node]:
            with self.database(node) as database:
                database.executescript(BANK)
        earlier = self.withdrawals(node)
        founders = (founder.peer_address for founder in self.scenario.founders)
        node.execute(
            "examples/transfers", node.disk.path / "bank.db", node.data, 10**9, node.peer_address, *founders
        )
        self.runs[node].append((node.process, earlier))

    def database(self, node):
        return contextlib.closing(sqlite3.connect(node.disk.path / "bank.db", timeout=TIMEOUT))

    def select(self, nodes, query):
        rows = []
        for node in nodes:
            with self.database(node) as database:
                rows += database.execute(query)
        return rows

    def withdrawals(self, node):
        return set(
            self.select(
                [node], "SELECT * FROM (SELECT * FROM prepared UNION SELECT * FROM history) WHERE amount < 0"
            )
        )

    def acknowledged(self, process):
        """The number of committed transfers from each account."""
        outcomes = [line for line in process.output().splitlines() if not line.startswith("quorate ")]
        return collections.Counter(turn % 10 for turn, line in enumerate(outcomes) if line == "committed")

    def serves(self, node):
        return bool(self.acknowledged(node.process))

    def writes(self):
        return sum(self.acknowledged(process).total() for runs in self.runs.values() for process, _ in runs)

    def verify(self, nodes):
        # The transfers continue. Each one that has committed by now has ended everywhere once those prepared
        # now have ended.
        acknowledged = {
            process: self.acknowledged(process) for node in nodes for process, _ in self.runs[node]
        }
        committed = self.select(nodes, "SELECT tx FROM history")
        prepared = set(self.select(nodes, "SELECT tx FROM prepared"))
        remaining = lambda: [
            row[0] for row in self.select(nodes, "SELECT tx FROM prepared") if row in prepared
        ]
        with contextlib.suppress(TimeoutError):
            until(lambda: not remaining())
        expect_none("transfers that stay prepared", remaining())

        history = self.select(nodes, "SELECT * FROM history")
        amounts = collections.defaultdict(list)
        for tx, _, amount in history:
            amounts[tx].append(amount)
        expect_none(
            "transfers that are not atomic", {tx for (tx,) in committed if sorted(amounts[tx]) != [-7, 7]}
        )
        for node in nodes:
            for (process, before), (_, after) in itertools.pairwise(
                [*self.runs[node], (None, self.withdrawals(node))]
            ):
                found = collections.Counter(
                    account for _, account, _ in (after - before).intersection(history)
                )
                expect_none(
                    f"accounts of {node} that lack an acknowledged transfer", acknowledged[process] - found
                )


PROGRAMS = {"server": Server, "sqlite": Sqlite, "redb": Redb, "transfers": Transfers}
