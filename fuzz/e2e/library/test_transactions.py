"""Two-phase commit with PostgreSQL."""

import contextlib
import os
import random
import shutil
import sqlite3
import time

import pytest

from cluster import TIMEOUT, until
from databases import Postgres
from library.examples import add_replicas, bootstrap


def start_bank(cluster, accounts=10, balance=100):
    server = Postgres(cluster)
    with server.connect() as database:
        database.execute("CREATE TABLE accounts (id int PRIMARY KEY, balance bigint CHECK (balance >= 0))")
        database.execute(f"INSERT INTO accounts SELECT generate_series(0, {accounts - 1}), {balance}")
    return server


def select(bank, query):
    """The first column from a PostgreSQL server or a SQLite file."""
    connection = bank.connect() if isinstance(bank, Postgres) else sqlite3.connect(bank, timeout=TIMEOUT)
    with contextlib.closing(connection):
        return [row[0] for row in connection.execute(query)]


def total(banks):
    return sum(sum(select(bank, "SELECT balance FROM accounts")) for bank in banks)


def seconds_to_finish(banks):
    """Waits until the databases have ended all transactions that they have prepared now."""

    def prepared():
        for bank in banks:
            source = (
                "transaction FROM pg_prepared_xacts" if isinstance(bank, Postgres) else "tx FROM prepared"
            )
            yield from ((bank, id) for id in select(bank, f"SELECT {source}"))

    began = time.monotonic()
    before = set(prepared())
    until(lambda: before.isdisjoint(prepared()))
    return time.monotonic() - began


def return_to_old_copy(node, rng):
    copy = node.data.with_suffix(".copy")
    if not copy.exists() or rng.random() < 0.5:
        node.pause()
        os.waitpid(node.process.pid, os.WUNTRACED)
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(node.data, copy)
        node.resume()
        time.sleep(1)

    node.wipe()
    shutil.copytree(copy, node.data)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("rounds", [1, pytest.param(20, marks=pytest.mark.release)])
def test_total_stays_the_same_under_faults(cluster, tmp_path, seed, record_property, rounds):
    rng = random.Random(seed)
    postgres = start_bank(cluster)
    banks = [postgres, tmp_path / "two.db", tmp_path / "three.db"]
    names = [postgres.settings, *banks[1:]]
    endless = 10**9
    nodes = add_replicas(cluster, "transfers", lambda node: [names[node.number - 1], node.data, endless])
    waits = []

    def heal():
        cluster.start(*(node for node in nodes if not node.is_running()))
        # A node prints its first line once it is a member.
        until(lambda: all(node.process.output() for node in nodes))
        waits.append(seconds_to_finish(banks))
        time.sleep(rng.uniform(0.05, 0.4))
        assert all(node.is_running() for node in nodes)

    bootstrap(*nodes)
    heal()
    faults = (["kill"] * 10 + ["wipe", "old copy", "stay away", "postgres"]) * rounds
    for fault in rng.sample(faults, len(faults)):
        victim = rng.choice(nodes)
        match fault:
            case "kill":
                cluster.kill(*rng.sample(nodes, rng.choice([1, 1, 2, 3])))
            case "wipe":
                victim.wipe()
            case "old copy":
                return_to_old_copy(victim, rng)
            case "stay away":
                victim.kill()
                waits.append(seconds_to_finish([banks[node.number - 1] for node in cluster.others(victim)]))
            case "postgres":
                postgres.stop()
                postgres.start()
        heal()
    until(lambda: sum(node.log.read_text().count("committed\n") for node in nodes) > len(faults))

    # The last run begins no transfer.
    cluster.kill(*nodes)
    for node in nodes:
        node.command[node.command.index(endless)] = 0
        node.start()
    waits.append(seconds_to_finish(banks))
    record_property("longest seconds prepared", round(max(waits), 1))
    assert max(waits) <= 10
    assert total(banks) == 3000
