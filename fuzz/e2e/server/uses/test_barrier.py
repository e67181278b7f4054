"""The barrier of sagas in real databases. An action adds 1 to a row, and its compensation subtracts 1."""

import contextlib
import random
import sqlite3
from concurrent.futures import ThreadPoolExecutor

import pytest
from barrier import TABLE, Barrier

from cluster import TIMEOUT
from databases import Postgres

STEPS = range(40)


@pytest.fixture(params=["SQLite", "PostgreSQL"])
def connect(request, cluster, tmp_path):
    if request.param == "PostgreSQL":
        return Postgres(cluster).connect
    return lambda: sqlite3.connect(tmp_path / "service.sqlite", timeout=TIMEOUT, isolation_level=None)


@pytest.fixture
def database(connect):
    with contextlib.closing(connect()) as database:
        database.execute(TABLE)
        # A negative number would be a compensation without an action.
        database.execute("CREATE TABLE effects (step INT PRIMARY KEY, number INT CHECK (number >= 0))")
        database.execute(f"INSERT INTO effects VALUES {', '.join(f'({step}, 0)' for step in STEPS)}")
        yield database


def operate(database, operation, step=0):
    is_sqlite = isinstance(database, sqlite3.Connection)
    cursor = database.execute("BEGIN IMMEDIATE" if is_sqlite else "BEGIN")
    barrier = Barrier(cursor, "?" if is_sqlite else "%s")

    def change():
        difference = 1 if operation is Barrier.action else -1
        barrier.execute("UPDATE effects SET number = number + ? WHERE step = ?", difference, step)
        return "booked"

    result = operation(barrier, "trip", step, change)
    cursor.execute("COMMIT")
    return result


def effect(database, step=0):
    return database.execute(f"SELECT number FROM effects WHERE step = {step}").fetchone()[0]


def test_repeated_action_and_compensation_take_effect_once(database):
    for _ in range(2):
        assert operate(database, Barrier.action) == "booked"
        assert effect(database) == 1
    for _ in range(2):
        operate(database, Barrier.compensation)
        assert effect(database) == 0


def test_early_compensation_has_no_effect_and_blocks_the_action(database):
    for operation in (Barrier.compensation, Barrier.compensation, Barrier.action, Barrier.compensation):
        assert operate(database, operation) is None
        assert effect(database) == 0


def test_racing_operations_book_a_step_once_unless_it_is_compensated(database, connect):
    def race(_):
        with contextlib.closing(connect()) as own:
            for step in STEPS:
                operations = [Barrier.action, Barrier.compensation if step % 2 else Barrier.action] * 2
                for operation in random.sample(operations, 4):
                    operate(own, operation, step)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(race, range(4)))
    assert [effect(database, step) for step in STEPS] == [1 - step % 2 for step in STEPS]
