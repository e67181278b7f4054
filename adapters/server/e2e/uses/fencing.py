"""The checks of fencing tokens in docs/server/guides/fencing, in real stores, while holders that were paused
past their lease write late."""

import concurrent.futures
import contextlib
import functools
import logging
import os
import pathlib
import random
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import redis


from claims import NotInstalled, equal, until
from cluster import HOST, TIMEOUT, Cluster, free_ports
from uses.sagas import postgres

CHECKS = pathlib.Path(__file__).parents[4] / "docs/server/guides/fencing"
sys.path.append(str(CHECKS))
# A lease that expires while its holder is paused, in milliseconds.
LEASE = 2000
SQLITE_FENCE = "INSERT INTO fence VALUES (?, ?) ON CONFLICT DO UPDATE SET token = excluded.token"


def paused_holders(cluster, count):
    """For each of `count` locks, the token of a holder that was paused past its lease, and that of the next
    holder."""
    clients = [node.client() for node in cluster.nodes]

    def acquire(number, lease):
        client = clients[number % len(clients)]
        while True:
            session = client.execute_command("LOCK.OPEN", random.getrandbits(63), lease)
            with contextlib.suppress(
                redis.exceptions.ResponseError
            ):  # it has ended before the lock was granted
                return client.execute_command("LOCK.ACQUIRE", session, f"report:{number}", 1000 * TIMEOUT)

    with concurrent.futures.ThreadPoolExecutor(16) as threads:
        paused = list(threads.map(lambda number: acquire(number, LEASE), range(count)))
        return list(zip(paused, threads.map(lambda number: acquire(number, 1000 * TIMEOUT), range(count))))


# Each store yields a function that writes a report with a token, one that reads it, and the error of a stale
# token. Databases also yield one that writes it with a script for their program, and returns the exit status.


@contextlib.contextmanager
def postgresql(directory):
    import psycopg

    with postgres(directory) as connect, connect() as database:
        database.execute((CHECKS / "postgresql.sql").read_text())
        database.execute("CREATE TABLE report (name text PRIMARY KEY, text text)")

        def write(name, token, text):
            with database.transaction():
                database.execute("SELECT fence(%s, %s)", [name, token])
                database.execute("DELETE FROM report WHERE name = %s", [name])
                database.execute("INSERT INTO report VALUES (%s, %s)", [name, text])

        def read(name):
            return database.execute("SELECT text FROM report WHERE name = %s", [name]).fetchone()[0]

        def run_script(name, token, text):
            [command] = re.findall("sh -c '(psql .*)'", CHECKS.with_suffix(".md").read_text())
            script = (
                f"BEGIN; SELECT fence('{name}', :token); UPDATE report SET text ="
                f" '{text}' WHERE name = '{name}'; COMMIT;"
            )
            (directory / "report.sql").write_text(script)
            login = {
                "PGHOST": HOST,
                "PGPORT": str(database.info.port),
                "PGUSER": "test",
                "PGDATABASE": "postgres",
            }
            environment = os.environ | login | {"QUORATE_TOKEN": str(token)}
            return subprocess.run(
                ["sh", "-c", command], cwd=directory, env=environment, capture_output=True
            ).returncode

        yield write, read, psycopg.DatabaseError, run_script


@contextlib.contextmanager
def sqlite(directory):
    with contextlib.closing(sqlite3.connect(directory / "report.sqlite", isolation_level=None)) as database:
        database.executescript((CHECKS / "sqlite.sql").read_text())
        database.execute("CREATE TABLE report (name TEXT PRIMARY KEY, text TEXT)")

        def write(name, token, text):
            database.execute("BEGIN IMMEDIATE")
            database.execute(SQLITE_FENCE, [name, token])
            database.execute("REPLACE INTO report VALUES (?, ?)", [name, text])
            database.execute("COMMIT")

        def read(name):
            return database.execute("SELECT text FROM report WHERE name = ?", [name]).fetchone()[0]

        def run_script(name, token, text):
            fence = SQLITE_FENCE.replace("?, ?", f"'{name}', {token}")
            script = (
                f"BEGIN IMMEDIATE;\n{fence};\nUPDATE report SET text = '{text}'"
                f" WHERE name = '{name}';\nCOMMIT;\n"
            )
            command = ["sqlite3", "-bail", directory / "report.sqlite"]
            return subprocess.run(command, input=script, text=True, stderr=subprocess.DEVNULL).returncode

        yield write, read, sqlite3.IntegrityError, *([run_script] if shutil.which("sqlite3") else [])


@contextlib.contextmanager
def redis_server(directory, program="redis-server"):
    if not shutil.which(program):
        raise NotInstalled(f"{program} is not installed")
    [port] = free_ports(1)
    command = [program, "--port", str(port), "--bind", HOST, "--dir", str(directory), "--save", ""]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        client = redis.Redis(HOST, port, decode_responses=True)

        def answers():
            with contextlib.suppress(redis.exceptions.ConnectionError):
                return client.ping()

        until("it answers", answers, TIMEOUT)
        script = client.register_script((CHECKS / "redis.lua").read_text())

        def write(name, token, text):
            script([name, f"{name}:token"], [token, text])

        yield write, client.get, redis.exceptions.ResponseError
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def file(directory):
    import files

    def write(name, token, text):
        files.write(directory / name, token, text.encode())

    yield write, lambda name: (directory / name).read_text(), files.StaleToken


@contextlib.contextmanager
def s3(directory):
    try:
        import boto3
        import s3
        from moto.server import ThreadedMotoServer
    except ImportError:
        raise NotInstalled("boto3 and moto[server] are not installed") from None
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer(HOST, port=0, verbose=False)
    server.start()
    try:
        keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test", "region_name": "us-east-1"}
        client = boto3.client("s3", endpoint_url="http://{}:{}".format(*server.get_host_and_port()), **keys)
        client.create_bucket(Bucket="bucket")

        def read(name):
            return s3.json.load(client.get_object(Bucket="bucket", Key=name)["Body"])["value"]

        yield functools.partial(s3.write, client, "bucket"), read, s3.StaleToken
    finally:
        server.stop()


@contextlib.contextmanager
def http_proxy(directory):
    written = {}

    class Backend(BaseHTTPRequestHandler):
        def do_PUT(self):
            written[self.path] = self.rfile.read(int(self.headers["Content-Length"])).decode()
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_):
            pass

    backend = ThreadingHTTPServer((HOST, 0), Backend)
    Thread(target=backend.serve_forever, daemon=True).start()
    with contextlib.closing(sqlite3.connect(directory / "proxy.sqlite")) as database:
        database.executescript((CHECKS / "sqlite.sql").read_text())
    [port] = free_ports(1)
    command = [sys.executable, CHECKS / "http_proxy.py", str(port), f"http://{HOST}:{backend.server_port}"]
    process = subprocess.Popen([*command, directory / "proxy.sqlite"], stderr=subprocess.DEVNULL)

    def write(name, token, text):
        headers = {"Fencing-Token": token}
        request = urllib.request.Request(f"http://{HOST}:{port}/{name}", text.encode(), headers, method="PUT")
        urllib.request.urlopen(request, timeout=TIMEOUT)

    def listens():
        with contextlib.suppress(urllib.error.URLError):
            write("ready", 0, "")
            return True

    try:
        until("it listens", listens, TIMEOUT)
        with socket.create_connection((HOST, port)):  # a client that sends nothing
            yield write, lambda name: written[f"/{name}"], urllib.error.HTTPError
    finally:
        process.kill()
        process.wait()
        backend.shutdown()


def fencing(claims, binary, directory, holders=30):
    with Cluster(binary, directory / "cluster") as cluster:
        cluster.leader()
        tokens = paused_holders(cluster, holders)
    for store in (postgresql, sqlite, redis_server, file, s3, http_proxy):
        kind = store.__name__.replace("_", " ")
        try:
            with store(directory) as (write, read, stale, *programs):
                with claims.claim(
                    f"{kind}: {holders} holders that were paused past their"
                    " leases write late, and are refused"
                ):
                    for number, (paused, token) in enumerate(tokens):
                        name = f"report:{number}"
                        write(name, paused, "in time")
                        write(name, token, "by the next holder")
                        try:
                            write(name, paused, "late")
                        except stale:
                            equal(read(name), "by the next holder")
                        else:
                            raise AssertionError(f"{name}: token {paused} was accepted after {token}")
                if store is sqlite and not programs:
                    claims.skip("scripts of SQLite", "sqlite3 is not installed")
                for run_script in programs:
                    with claims.claim(f"{kind}: a script with a stale token fails, and writes nothing"):
                        equal(run_script(name, token, "by a script"), 0)
                        assert run_script(name, paused, "late")
                        equal(read(name), "by a script")
        except NotInstalled as missing:
            claims.skip(kind, missing)
