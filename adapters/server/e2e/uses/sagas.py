"""Sagas over services that are killed, and the barrier in real databases."""

import contextlib
import os
import pathlib
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time


from claims import NotInstalled, equal
from cluster import HOST, TIMEOUT, Cluster, free_ports

EXAMPLES = pathlib.Path(__file__).parents[2] / "examples"
sys.path.append(str(EXAMPLES))
from barrier import TABLE, Barrier  # noqa: E402 (in the folder above)

# Number of steps whose operations race at the barrier.
RACES = 40


def sagas(claims, binary, directory):
    """Trips over three services, while services and a leader are killed."""
    with Cluster(binary, directory) as cluster:
        cluster.leader()
        nodes = ",".join(f"{HOST}:{node.port}" for node in cluster.nodes)
        command = [sys.executable, str(EXAMPLES / "trip.py"), nodes, "--trips", "30", "--seconds", "8"]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
        cluster.commands.append(process)
        with claims.claim(
            "each trip over three services that are killed is booked as a whole or undone"
        ) as note:
            equal(process.stdout.readline(), "started\n")
            time.sleep(2)
            leader = cluster.leader()
            leader.send(signal.SIGKILL)
            leader.ended()
            time.sleep(1)
            leader.start()
            said, _ = process.communicate(timeout=2 * TIMEOUT)
            note(said.strip())
            equal(process.returncode, 0)
            booked, undone, kills = (int(number) for number in re.findall(r"\d+", said)[:3])
            assert booked + undone == 30 and booked <= 20 and kills > 5, said


def barrier(claims, _, directory):
    def connect_sqlite():
        return sqlite3.connect(directory / "service.sqlite", timeout=TIMEOUT, isolation_level=None)

    check_barrier(claims, "SQLite", connect_sqlite, "?", "BEGIN IMMEDIATE")
    with contextlib.ExitStack() as stack:
        try:
            connect = stack.enter_context(postgres(directory))
        except NotInstalled as missing:
            claims.skip("the barrier in PostgreSQL", missing)
        else:
            check_barrier(claims, "PostgreSQL", connect, "%s", "BEGIN")


@contextlib.contextmanager
def postgres(directory):
    """Runs a PostgreSQL server, and returns a function that connects to it."""
    try:
        import psycopg
    except ImportError:
        raise NotInstalled("psycopg is not installed") from None
    programs = sorted(pathlib.Path("/usr/lib/postgresql").glob("*/bin"))
    path = os.pathsep.join([*map(str, reversed(programs)), os.environ["PATH"]])
    initdb, server = shutil.which("initdb", path=path), shutil.which("postgres", path=path)
    if not initdb or not server:
        raise NotInstalled("initdb and postgres are not installed")
    data, port, options = directory / "postgres", free_ports(1)[0], {}
    data.mkdir()
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        directory.chmod(0o755)
        shutil.chown(data, "postgres", "postgres")
        options = {"user": "postgres", "group": "postgres", "cwd": "/"}
    quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.run([initdb, "-D", data, "-U", "test", "--auth=trust", "-N"], check=True, **quiet, **options)
    arguments = ["-D", data, "-p", str(port), "-h", HOST, "-k", "", "-c", "fsync=off"]
    process = subprocess.Popen([server, *arguments], **quiet, **options)

    def connect():
        end = time.monotonic() + TIMEOUT
        while True:
            try:
                return psycopg.connect(host=HOST, port=port, user="test", dbname="postgres", autocommit=True)
            except psycopg.OperationalError:  # it is starting
                if time.monotonic() > end or process.poll() is not None:
                    raise
                time.sleep(0.05)

    try:
        yield connect
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(TIMEOUT)


def check_barrier(claims, name, connect, mark, begin):
    """Checks the barrier with a service whose actions add 1 to a row, and whose compensations subtract it."""

    def operate(database, operation, step):
        cursor = database.cursor()
        cursor.execute(begin)
        barrier = Barrier(cursor, mark)

        def add(number):
            barrier.execute("UPDATE effects SET number = number + ? WHERE step = ?", number, step)
            return "booked"

        if operation == "action":
            result = barrier.action("trip", step, lambda: add(1))
        else:
            result = barrier.compensation("trip", step, lambda: add(-1))
        cursor.execute("COMMIT")
        return result

    def effect(database, step):
        cursor = database.cursor()
        cursor.execute(f"SELECT number FROM effects WHERE step = {step}")
        return cursor.fetchone()[0]

    with contextlib.closing(connect()) as database:
        cursor = database.cursor()
        cursor.execute(TABLE)
        # It must never be negative: that would be a compensation without an action.
        cursor.execute("CREATE TABLE effects (step INTEGER PRIMARY KEY, number INTEGER CHECK (number >= 0))")
        for step in range(RACES + 2):
            cursor.execute(f"INSERT INTO effects VALUES ({step}, 0)")
        with claims.claim(
            f"{name}: a repeated action takes effect once and returns its result, and is compensated once"
        ):
            equal([operate(database, "action", RACES) for _ in range(2)], ["booked", "booked"])
            equal(effect(database, RACES), 1)
            for _ in range(2):
                operate(database, "compensation", RACES)
                equal(effect(database, RACES), 0)
        with claims.claim(
            f"{name}: a compensation without an action has no effect, and blocks the late action"
        ):
            for operation in ("compensation", "compensation", "action", "compensation"):
                equal(operate(database, operation, RACES + 1), None)
                equal(effect(database, RACES + 1), 0)
        with claims.claim(
            f"{name}: operations that race leave each step booked once, or not at all if compensated"
        ):
            compensated = [random.random() < 0.5 for _ in range(RACES)]
            failures = []

            def race():
                with contextlib.closing(connect()) as own:
                    for step, is_compensated in enumerate(compensated):
                        operations = ["action"] * 2 + ["compensation"] * 2 * is_compensated
                        random.shuffle(operations)
                        for operation in operations:
                            operate(own, operation, step)

            def worker():
                try:
                    race()
                except Exception as error:
                    failures.append(error)

            workers = [threading.Thread(target=worker, daemon=True) for _ in range(4)]
            for thread in workers:
                thread.start()
            for thread in workers:
                thread.join(TIMEOUT)
            equal(failures, [])
            equal([effect(database, step) for step in range(RACES)], [1 - undone for undone in compensated])
