"""The checks of docs/server/guides/fencing in real stores, while holders write after their lease."""

import collections
import contextlib
import functools
import json
import re
import socket
import sqlite3
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import files
import psycopg
import pytest
from redis import ResponseError

from cluster import LOOPBACK, ROOT, TIMEOUT, is_listening, until
from databases import Postgres, start_redis
from server.actions import LONG_MILLIS, acquire, open_session

CHECKS = ROOT / "docs/server/guides/fencing"
SQLITE_FENCE = "INSERT INTO fence VALUES (?, ?) ON CONFLICT DO UPDATE SET token = excluded.token"

# `write` raises `error` for a stale token. `run_script` writes with the database's own command line.
Store = collections.namedtuple("Store", "write read error run_script", defaults=[None])


def postgresql(cluster):
    server = Postgres(cluster)
    database = cluster.enter_context(server.connect())
    database.execute((CHECKS / "postgresql.sql").read_text())
    database.execute("CREATE TABLE report (name text PRIMARY KEY, text text)")

    def write(name, token, text):
        with database.transaction():
            database.execute("SELECT fence(%s, %s)", [name, token])
            database.execute("DELETE FROM report WHERE name = %s", [name])
            database.execute("INSERT INTO report VALUES (%s, %s)", [name, text])

    def read(name):
        return database.execute("SELECT text FROM report WHERE name = %s", [name]).fetchone()[0]

    def run_script(token, update):
        [command] = re.findall("sh -c '(psql .*)'", CHECKS.with_suffix(".md").read_text())
        script = f"BEGIN; SELECT fence('report', :token); {update}; COMMIT;"
        (cluster.directory / "report.sql").write_text(script)
        login = [f"PGHOST={LOOPBACK}", f"PGPORT={server.port}", "PGUSER=postgres"]
        return cluster.run("env", *login, f"QUORATE_TOKEN={token}", "sh", "-c", command, status=None)

    return Store(write, read, psycopg.DatabaseError, run_script)


def sqlite(cluster):
    database = sqlite3.connect(cluster.directory / "report.sqlite", isolation_level=None)
    cluster.callback(database.close)
    database.executescript((CHECKS / "sqlite.sql").read_text())
    database.execute("CREATE TABLE report (name TEXT PRIMARY KEY, text TEXT)")

    def write(name, token, text):
        database.execute("BEGIN IMMEDIATE")
        database.execute(SQLITE_FENCE, [name, token])
        database.execute("REPLACE INTO report VALUES (?, ?)", [name, text])
        database.execute("COMMIT")

    def read(name):
        return database.execute("SELECT text FROM report WHERE name = ?", [name]).fetchone()[0]

    def run_script(token, update):
        fence = SQLITE_FENCE.replace("?, ?", f"'report', {token}")
        script = f"BEGIN IMMEDIATE;\n{fence};\n{update};\nCOMMIT;\n"
        return cluster.run("sqlite3", "-bail", "report.sqlite", input=script, status=None)

    return Store(write, read, sqlite3.IntegrityError, run_script)


def redis_server(cluster):
    client = start_redis(cluster).client(decode_responses=True)
    script = client.register_script((CHECKS / "redis.lua").read_text())

    def write(name, token, text):
        script([name, f"{name}:token"], [token, text])

    return Store(write, client.get, ResponseError)


def file(cluster):
    def write(name, token, text):
        files.write(cluster.directory / name, token, text.encode())

    return Store(write, lambda name: (cluster.directory / name).read_text(), files.StaleToken)


def http_proxy(cluster):
    written = {}

    def store(request, body):
        written[request.path[1:]] = body
        return 204

    with contextlib.closing(sqlite3.connect(cluster.directory / "proxy.sqlite")) as database:
        database.executescript((CHECKS / "sqlite.sql").read_text())
    port = cluster.port()
    backend = f"http://{cluster.serve_http(store)}"
    cluster.spawn(sys.executable, CHECKS / "http_proxy.py", port, backend, "proxy.sqlite")
    until(lambda: is_listening(port))
    # A client that sends nothing must not block the others.
    cluster.enter_context(socket.create_connection((LOOPBACK, port)))

    def write(name, token, text):
        url = f"http://{LOOPBACK}:{port}/{name}"
        request = urllib.request.Request(url, text.encode(), {"Fencing-Token": token}, method="PUT")
        urllib.request.urlopen(request, timeout=TIMEOUT)

    return Store(write, written.get, urllib.error.HTTPError)


def bucket(cluster):
    # Only `.ci/release` installs these large packages.
    import boto3
    import s3
    from moto.server import ThreadedMotoServer

    port = cluster.port()
    server = ThreadedMotoServer(LOOPBACK, port, verbose=False)
    server.start()
    cluster.callback(server.stop)
    keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test", "region_name": "us-east-1"}
    client = boto3.client("s3", endpoint_url=f"http://{LOOPBACK}:{port}", **keys)
    client.create_bucket(Bucket="bucket")

    def read(name):
        return json.load(client.get_object(Bucket="bucket", Key=name)["Body"])["value"]

    return Store(functools.partial(s3.write, client, "bucket"), read, s3.StaleToken)


@pytest.fixture(scope="module", params=[30, pytest.param(1000, marks=pytest.mark.release)])
def grants(request, healthy):
    """The name of each lock, the token of a holder whose lease has expired, and that of the next holder."""
    names = [f"report:{request.param}:{number}" for number in range(request.param)]
    clients = [node.client() for node in healthy.nodes] * len(names)

    def grant(lease_millis, client, name):
        # A session may expire before its lock is granted.
        return until(
            lambda: acquire(client, open_session(client, lease_millis), name, LONG_MILLIS),
            ignore=ResponseError,
        )

    with ThreadPoolExecutor(16) as threads:
        expired = list(threads.map(functools.partial(grant, 2000), clients, names))
        return list(zip(names, expired, threads.map(functools.partial(grant, LONG_MILLIS), clients, names)))


@pytest.mark.parametrize(
    "start",
    [postgresql, sqlite, redis_server, file, http_proxy, pytest.param(bucket, marks=pytest.mark.release)],
)
def test_late_writes_are_refused(cluster, grants, start):
    store = start(cluster)
    for name, expired, current in grants:
        store.write(name, expired, "in time")
        store.write(name, current, "by the next holder")
        with pytest.raises(store.error):
            store.write(name, expired, "late")
        assert store.read(name) == "by the next holder"


@pytest.mark.parametrize("start", [postgresql, sqlite])
def test_script_with_a_stale_token_fails_and_writes_nothing(cluster, start):
    store = start(cluster)
    store.write("report", 2, "first")
    assert store.run_script(2, "UPDATE report SET text = 'second'").returncode == 0
    assert store.run_script(1, "UPDATE report SET text = 'late'").returncode != 0
    assert store.read("report") == "second"
