"""Example: trips over three services, each of which can be killed at any moment.

    pip install redis
    quorate dev
    python3 adapters/server/examples/trip.py 127.0.0.1:7411,127.0.0.1:7412,127.0.0.1:7413

A trip is a saga with a flight, a hotel and a car. Each service is a process with a database of its own. It
claims the steps of its queue, and books or cancels in one transaction. There are fewer cars than trips, so
some trips are undone. The services are killed and restarted all the time. Exits with 1 if a trip ends with a
part of its bookings.
"""

import argparse
import contextlib
import pathlib
import random
import sqlite3
import subprocess
import sys
import tempfile
import time

from bank import AGAIN, Client
from barrier import TABLE, Barrier

SERVICES = ("flights", "hotels", "cars")
# A killed service loses its step after this time.
LEASE_MS = 1_000


class SoldOut(Exception):
    """The service has no capacity for another trip."""


def call(client, *command):
    """Sends a command to one node after the other until one replies."""
    while True:
        try:
            return client.node().execute_command(*command)
        except AGAIN:
            client.next()
            time.sleep(0.05)


def open_database(path):
    database = sqlite3.connect(path, timeout=60, isolation_level=None)
    database.execute("CREATE TABLE IF NOT EXISTS bookings (trip TEXT PRIMARY KEY)")
    database.execute(TABLE)
    return database


def serve(client, name, path, capacity):
    """Runs a service: performs the steps of its queue."""
    cursor = open_database(path).cursor()

    def book():
        if cursor.execute("SELECT count(*) FROM bookings").fetchone()[0] >= capacity:
            raise SoldOut
        cursor.execute("INSERT INTO bookings VALUES (?)", [trip])
        return f"{name} booked"

    while True:
        task = call(client, "SAGA.CLAIM", name, "service", LEASE_MS, 1_000)
        if task is None:
            continue
        trip, step, operation, token = task[0].decode(), task[1], task[2], task[3]
        cursor.execute("BEGIN IMMEDIATE")
        try:
            if operation == b"action":
                result = Barrier(cursor).action(trip, step, book)
            else:
                cancel = lambda: cursor.execute("DELETE FROM bookings WHERE trip = ?", [trip])
                result = Barrier(cursor).compensation(trip, step, cancel)
        except SoldOut:
            cursor.execute("ROLLBACK")
            call(client, "SAGA.FAIL", trip, token, "FINAL", "sold out")
        else:
            cursor.execute("COMMIT")
            call(client, "SAGA.DONE", trip, token, result or "")


class Service:
    """The process of a service, and its database."""

    def __init__(self, name, arguments, directory):
        self.path = directory / f"{name}.sqlite"
        capacity = arguments.trips * 2 // 3 if name == "cars" else arguments.trips
        self.command = [
            sys.executable,
            __file__,
            arguments.nodes,
            "--service",
            name,
            str(self.path),
            str(capacity),
        ]
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def bookings(self):
        with contextlib.closing(open_database(self.path)) as database:
            return {trip for (trip,) in database.execute("SELECT trip FROM bookings")}


def run(arguments, directory):
    """Books all trips. Returns the status of each, and the bookings of each service."""
    client = Client(arguments.nodes.split(","))
    services = [Service(name, arguments, directory) for name in SERVICES]
    trips = {f"trip:{random.getrandbits(32)}:{number}": None for number in range(arguments.trips)}
    try:
        for trip in trips:
            steps = [part for name in SERVICES for part in ("STEP", name, "for two")]
            call(client, "SAGA.START", trip, "TIMEOUT", 600_000, *steps)
        print("started", flush=True)
        faults_end = time.monotonic() + arguments.seconds
        end = faults_end + 60
        kills = 0
        while None in trips.values() and time.monotonic() < end:
            time.sleep(random.uniform(0, 0.2))
            if time.monotonic() < faults_end:
                service = random.choice(services)
                service.kill()
                service.start()
                kills += 1
            for trip in [trip for trip, status in trips.items() if status is None][:10]:
                status = call(client, "SAGA.GET", trip)[0].decode()
                trips[trip] = status if status in ("done", "undone") else None
    finally:
        for service in services:
            service.kill()
    statuses = list(trips.values())
    print(
        f"{statuses.count('done')} trips booked, {statuses.count('undone')} undone, {kills} services killed"
    )
    return trips, [service.bookings() for service in services]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("nodes", help="HOST:PORT,HOST:PORT,...")
    parser.add_argument("--trips", type=int, default=60)
    parser.add_argument("--seconds", type=float, default=20, help="time in which services are killed")
    parser.add_argument("--service", nargs=3, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.service:
        name, path, capacity = arguments.service
        serve(Client(arguments.nodes.split(",")), name, path, int(capacity))
    with tempfile.TemporaryDirectory(prefix="quorate-trip-") as directory:
        trips, bookings = run(arguments, pathlib.Path(directory))
    wrong = [
        f"{trip} is {status}, with {sum(trip in booked for booked in bookings)} bookings"
        for trip, status in trips.items()
        if status is None or any((trip in booked) != (status == "done") for booked in bookings)
    ]
    print("\n".join(wrong), end="")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
