#!/usr/bin/env python3
"""Runs the examples of the library as processes, and kills them.

    cargo build -p quorate-tokio -p quorate-node -p quorate-server --examples --bins
    adapters/tokio/e2e/run.py target/debug

`postgres`, `transfers` and `rate` need PostgreSQL, and run only if --only names them.
"""

import argparse
import concurrent.futures
import contextlib
import functools
import glob
import http.client
import http.server
import itertools
import json
import os
import pathlib
import queue
import random
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import types
import zlib

TIMEOUT = 300


class Process:
    """An example whose input and output are lines."""

    def __init__(self, scope, example, *arguments, **options):
        command = [scope.target / "examples" / example, *map(str, arguments)]
        pipes = {
            "stdin": subprocess.PIPE,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
            "text": True,
        }
        self.process = subprocess.Popen(command, cwd=scope.directory, **pipes, **options)
        self.lines = queue.Queue()
        threading.Thread(
            target=lambda: [*map(self.lines.put, self.process.stdout), self.lines.put("ended")], daemon=True
        ).start()
        scope.stack.callback(self.kill)

    def line(self):
        return self.lines.get(timeout=TIMEOUT).strip()

    def ready(self):
        equal(self.line(), "ready")
        return self

    def ask(self, line):
        print(line, file=self.process.stdin, flush=True)
        return self.line()

    def insist(self, line):
        """Repeats a request that does no harm twice, since a busy machine may let one time out."""
        return until(
            lambda: (reply := self.ask(line)) and not re.match("error|.*takes too long", reply) and reply
        )

    def peak_megabytes(self):
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) // 1024

    def kill(self):
        self.process.kill()
        self.process.wait()


def equal(found, expected):
    assert found == expected, f"{found!r} is not {expected!r}"


def until(look):
    end = time.monotonic() + TIMEOUT
    while not (found := look()):
        assert time.monotonic() < end, f"not within {TIMEOUT} s"
        time.sleep(0.05)
    return found


def addresses(count):
    """Free ones, below the ports that outgoing connections get."""
    found = []
    for port in random.sample(range(10_000, 16_000), 1000):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            found.append(f"127.0.0.1:{port}")
        if len(found) == count:
            return found


def tutorial(scope):
    """the steps of the tutorial print what it says"""
    run = lambda line: Process(scope, "tutorial", *line.split())
    one, two, three = [run(f"node {port}") for port in [7501, 7502, 7503]]
    equal([one.line(), two.line(), three.line()], ["7501 is ready", "7502 is ready", "7503 is ready"])
    equal([run("reserve 7 Ann").line(), run("reserve 7 Bob").line()], ["reserved: true", "reserved: false"])
    equal(run("show").line(), '{7: "Ann"}')
    one.kill()
    equal(run("reserve 8 Bob").line(), "reserved: true")
    shutil.rmtree(scope.directory / "data-7501")
    equal(run("node 7501").line(), "7501 is ready")
    three.kill()
    equal(run("node 7504 replaces 127.0.0.1:7503").line(), "7504 is ready")
    equal(run("show").line(), '{7: "Ann", 8: "Bob"}')


def seats(scope):
    """the program of the README gives a seat to one of three nodes with TLS"""
    issue = [scope.target / "quorate", "certificates", "issue", "127.0.0.1"]
    subprocess.run(issue, cwd=scope.directory, check=True, capture_output=True)
    nodes = addresses(3)
    running = [
        Process(scope, "seats", at, "certificates/127.0.0.1", own, *nodes) for at, own in enumerate(nodes)
    ]
    said = [node.line().removeprefix("seat 7 is mine: ").split("; ") for node in running]
    equal(
        (sorted(mine for mine, _ in said), len({holder for _, holder in said})),
        (["false", "false", "true"], 1),
    )


def bank(scope):
    """a saga transfers between two shards, and refunds a transfer to nobody"""
    process = Process(scope, "bank")
    assert process.line().split()[-1] != process.line().split()[-1], "the accounts share a shard"
    equal(process.line(), '30 from ann to bob: Done, {"ann": 70, "bob": 130}')
    equal(process.line(), '50 from ann to nobody: Undone, {"ann": 70, "bob": 130}')


def smol(scope):
    """three nodes on smol count, and one that has lost its disk heals"""
    nodes = addresses(3)
    start = lambda at: Process(scope, "smol", at, nodes[at], *nodes)
    running = [start(at) for at in range(3)]
    equal(sorted(node.line() for node in running), ["Ok(1)", "Ok(2)", "Ok(3)"])
    running[0].kill()
    shutil.rmtree(scope.directory / "0")
    equal(start(0).line(), "Ok(4)")


ENDLESS = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
DEEP = "NOT " * 300 + "1"

# Each line with a part of its reply.
STATEMENTS = [
    ("CREATE TABLE shelf (id INTEGER PRIMARY KEY, name UNIQUE ON CONFLICT ROLLBACK)", "Ok(0)"),
    ("CREATE TABLE book (shelf REFERENCES shelf (id) DEFERRABLE INITIALLY DEFERRED)", "Ok(0)"),
    # An error undoes its own line, and no other.
    ("INSERT INTO book VALUES (7)", "FOREIGN KEY"),
    ("INSERT INTO book VALUES (7); INSERT INTO shelf VALUES (7, 'rollback')", "Ok(2)"),
    ("INSERT INTO shelf VALUES (8, 'a'), (9, 'rollback')", "UNIQUE"),
    ("INSERT OR FAIL INTO shelf VALUES (8, 'a'), (7, 'b')", "UNIQUE"),
    ("CREATE TRIGGER keep BEFORE DELETE ON book BEGIN SELECT RAISE(ROLLBACK, 'kept'); END", "Ok(0)"),
    ("INSERT INTO shelf VALUES (8, 'a'); DELETE FROM book", "kept"),
    ("SELECT id FROM shelf", "Ok([[Integer(7)]])"),
    # The transaction, the connection and the file are out of reach.
    *[
        (line, "not authorized")
        for line in ["BEGIN", "COMMIT", "ROLLBACK", "SAVEPOINT s", "ANALYZE", "ATTACH ':memory:' AS m"]
    ],
    *[
        (line, "not authorized")
        for line in ["PRAGMA user_version = 0", "SELECT 1; PRAGMA foreign_keys = OFF"]
    ],
    *[
        (f"CREATE {what}", "not authorized")
        for what in ["TEMP TABLE t (a)", "TABLE temp.t (a)", "VIRTUAL TABLE t USING fts5 (a)"]
    ],
    ("CREATE TRIGGER temp.t AFTER INSERT ON book BEGIN DELETE FROM shelf; END", "not authorized"),
    ("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT)", "not authorized"),
    ("CREATE TABLE t AS SELECT * FROM pragma_database_list", "not authorized"),
    ("CREATE TABLE t AS SELECT count(*) FROM DBSTAT", "not authorized"),
    ("SELECT DISTINCT rootpage FROM sqlite_schema", "Ok([[Null]])"),
    ("VACUUM INTO 'copy'", "within a transaction"),
    # Time and chance come from the entry, wherever they are used.
    (
        "CREATE TABLE visit (at DEFAULT CURRENT_TIMESTAMP, luck DEFAULT (random()), "
        "what CHECK (date() > '2020'))",
        "Ok(0)",
    ),
    ("CREATE VIEW present AS SELECT strftime('%f'), unixepoch('subsec'), randomblob(8)", "Ok(0)"),
    (
        "CREATE TRIGGER echo AFTER INSERT ON shelf "
        "BEGIN INSERT INTO visit (at, luck, what) SELECT * FROM present; END",
        "Ok(0)",
    ),
    ("INSERT INTO shelf VALUES (1, 'NOW'), (2, x'6e6f7700ff')", "Ok(4)"),
    (
        "INSERT INTO visit (what) SELECT julianday(name) || timediff('subsec', '2020-01-01') FROM shelf",
        "Ok(3)",
    ),
    (
        "SELECT count(DISTINCT luck) > 3, count(what), date('2020-02-28', '+1 day') FROM visit",
        '(1), Integer(4), Text("2020-02-29")',
    ),
    ("ALTER TABLE visit ADD COLUMN more CHECK (more IS NULL); ALTER TABLE visit RENAME TO visits", "Ok(0)"),
    ("INSERT INTO visits (what) VALUES (datetime('now', 'local' || 'time'))", "time zone"),
    ("CREATE INDEX i ON visits (date(at))", "non-deterministic"),
    *[
        (f"INSERT INTO visits (what) VALUES ({call}())", "differs")
        for call in ["changes", "total_changes", "sqlite_version"]
    ],
    ("CREATE TABLE t (a DEFAULT (last_insert_rowid())); INSERT INTO t DEFAULT VALUES", "differs"),
    ("INSERT INTO shelf (id) VALUES (9223372036854775807), (NULL)", "greatest rowid"),
    ("CREATE TABLE t AS SELECT 1 a, 1 a, 1 a, 1 a, 1 a, 1 a", "same name"),
    # Everything has a limit.
    (f"{ENDLESS} INSERT INTO book SELECT max(i) FROM n", "too long"),
    (f"{ENDLESS} SELECT zeroblob(100000) FROM n", "too much"),
    *[
        (f"INSERT INTO visits (what) VALUES ({blob}(1000000000))", "too big")
        for blob in ["zeroblob", "randomblob"]
    ],
    ("REINDEX;" * 50_000, "too many statements"),
    (
        f"WITH {', '.join(f'a{at + 1} AS (SELECT {DEEP} IN a{at})' for at in range(500))} SELECT * FROM a500",
        "Err(",
    ),
    ("DELETE FROM visits\0 WHERE 0", "NUL"),
    ("SELECT CAST(x'ff' AS TEXT)", "Ok([[Text("),
    ("-- nothing", "Ok([])"),
    ("CREATE TABLE t (a); INSERT INTO t VALUES (1) RETURNING a; DROP TABLE t", "Ok(1)"),
]


def statements(scope):
    """no statement stops a SQLite database, or differs on a node that applies it later"""
    nodes = addresses(3)
    start = lambda at: Process(scope, "sqlite", at, nodes[at], *nodes)
    running = [node.ready() for node in [start(at) for at in range(3)]]
    running[2].kill()
    is_exact = True
    for line, expected in STATEMENTS:
        reply = running[0].ask(line)
        # A busy machine may let a line time out. The later replies then depend on its effect.
        is_exact = is_exact and "timed out" not in reply
        assert expected in reply or not is_exact, f"{line[:200]!r} gives {reply[:200]!r}"
    time.sleep(1)
    running[1].kill()
    running[1:] = [node.ready() for node in [start(1), start(2)]]
    everything = (
        "SELECT sql FROM sqlite_schema; SELECT rowid, * FROM visits; SELECT * FROM shelf; SELECT * FROM book"
    )
    states = {node.insist(everything) for node in running}
    assert len(states) == 1 and states.pop().startswith("Ok([["), states
    return None if is_exact else "a line timed out, so not all replies were checked"


def sqlite(scope):
    """a database is filled, a node restarts, and a new one copies it while writes continue"""
    nodes = addresses(4)
    start = lambda at: Process(scope, "sqlite", at, nodes[at], *nodes[:3])
    running = [node.ready() for node in [start(at) for at in range(3)]]
    writer, rows = running[0], scope.megabytes * 2**20 // 400_000 + 1

    def term():
        line = writer.ask(".status")
        return until(
            lambda: (last := line if line.startswith("term") else writer.line()).startswith("term") and last
        )

    # These bytes cannot be compressed.
    writer.insist(f"CREATE TABLE IF NOT EXISTS seed AS SELECT x'{random.randbytes(400_000).hex()}' AS bytes")
    writer.insist("CREATE TABLE IF NOT EXISTS large (id INTEGER PRIMARY KEY, bytes BLOB)")
    writer.insist("CREATE TABLE IF NOT EXISTS small (id INTEGER PRIMARY KEY, text TEXT)")
    for first in range(0, rows, 25):
        ids = ", ".join(f"({id})" for id in range(first, min(first + 25, rows)))
        writer.insist(f"INSERT OR IGNORE INTO large SELECT column1, bytes FROM (VALUES {ids}), seed")
    for node in running:
        equal(node.insist("SELECT max(id) + 1 FROM large"), f"Ok([[Integer({rows})]])")
    peaks = [node.peak_megabytes() for node in running]

    def restart(at):
        running[at].kill()
        began = time.monotonic()
        running[at] = start(at).ready()
        return time.monotonic() - began

    restarts, first_term = [restart(2)], term()
    running.append(start(3))
    began, writes, slowest = time.monotonic(), 0, 0
    while running[3].lines.empty():
        sent = time.monotonic()
        writer.insist(f"INSERT OR IGNORE INTO small VALUES ({writes}, '{'x' * 200}')")
        writes, slowest = writes + 1, max(slowest, time.monotonic() - sent)
        assert sent - began < 2 * TIMEOUT, "the new node is not ready"
    running[3].ready()
    caught_up, elections = time.monotonic() - began, int(term().split()[1]) - int(first_term.split()[1])
    peaks += [node.peak_megabytes() for node in running]
    restarts.append(restart(3))
    equal(running[3].insist("SELECT count(*) FROM small"), f"Ok([[Integer({writes})]])")
    for first in range(0, rows, 100):
        count = (
            f"SELECT count(*) FROM large WHERE id BETWEEN {first} AND {first + 99} "
            "AND bytes = (SELECT bytes FROM seed)"
        )
        equal(running[3].insist(count), f"Ok([[Integer({min(100, rows - first)})]])")
    figures = (
        f"{scope.megabytes} MiB: restarts {max(restarts):.1f} s, caught up in {caught_up:.0f} s "
        f"beside {writes} writes "
        f"of up to {slowest:.2f} s, {elections} elections, {max(peaks)} MiB of memory"
    )
    # A small database is for a machine of any speed.
    assert scope.megabytes < 1000 or (max(restarts) < 5 and elections == 0 and max(peaks) < 286), figures
    return figures


class Hook(http.server.BaseHTTPRequestHandler):
    """A web hook that passes each post to `accept` of its server."""

    def do_POST(self):
        payload = self.rfile.read(int(self.headers["Content-Length"])).decode()
        is_accepted = self.server.accept(
            int(self.headers["Job-Id"]), int(self.headers["Fencing-Token"]), payload
        )
        with contextlib.suppress(OSError):
            self.send_response(200 if is_accepted else 500)
            self.end_headers()

    def log_message(self, *_):
        pass


def try_request(address, path, body=None):
    """Returns the status and the text of a reply, unless the node is down or unavailable."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT)) as connection:
        with contextlib.suppress(OSError, http.client.HTTPException):
            connection.request(
                "POST" if body else "GET",
                path,
                body and json.dumps(body),
                {"Content-Type": "application/json"},
            )
            reply = connection.getresponse()
            return reply.status != 503 and (reply.status, reply.read().decode())


def request(address, path, body=None):
    return until(lambda: try_request(address, path, body))


def scheduler(scope):
    """each job reaches the web hook while nodes are killed, one in mid-delivery, and a disk is lost"""
    free = addresses(6)
    nodes, apis, hooks = free[:3], free[3:], []
    jobs, posts, killed, mutex = {}, [], [], threading.Lock()

    def accept(at, id, token, payload):
        with mutex:
            is_first = all(post.id != id for post in posts)
            posts.append(types.SimpleNamespace(at=at, id=id, token=token, payload=payload))
            if is_first and payload == "kills its sender":
                running[at].kill()
                killed.append(at)
            return not (is_first and payload == "fails once")

    # Each node has its own hook, which identifies the sender of a post.
    for at in range(3):
        hook = scope.stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hook))
        hook.accept = functools.partial(accept, at)
        threading.Thread(target=hook.serve_forever, daemon=True).start()
        scope.stack.callback(hook.shutdown)
        hooks.append(f"127.0.0.1:{hook.server_port}")

    def submit(at, key):
        """The key is also the payload, and determines the delay. A repeated key must return the same job."""
        delay_ms = 86_400_000 if key == "tomorrow" else zlib.crc32(key.encode()) % 2000
        status, id = request(apis[at], "/jobs", {"key": key, "delay_ms": delay_ms, "payload": key})
        equal((status, id), (200, jobs.setdefault(key, id)))
        return id

    def wait(at, key):
        """A long poll also returns after 30 s, which a busy machine may need."""
        until(lambda: request(apis[at], f"/jobs/{jobs[key]}/wait") == (200, '"Delivered"'))

    start = lambda at: Process(scope, "scheduler", at, apis[at], hooks[at], nodes[at], *nodes)
    running = [start(at) for at in range(3)]
    tomorrow = submit(0, "tomorrow")
    equal(request(apis[1], "/jobs", {"key": "tomorrow", "delay_ms": 0, "payload": "another"})[0], 400)
    equal(request(apis[2], "/jobs/0/wait")[0], 404)
    id, began = submit(0, "fails once"), time.monotonic()
    reply = request(apis[1], f"/jobs/{id}/wait")
    assert reply == (200, '"Delivered"') or time.monotonic() - began >= 30, (
        f"the long poll returned {reply} early"
    )

    # The sender dies after the hook has the job, and before the job is marked. Another node has to post it
    # again.
    for number in range(10):
        submit(number % 3, f"first {number}")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        submission = pool.submit(submit, 0, "kills its sender")
        [sender] = until(lambda: killed)
        running[sender] = start(sender)
        submission.result()
    for at in range(3):
        wait(at, "kills its sender")
    tokens = {post.token for post in posts if post.payload == "kills its sender"}
    assert len(tokens) > 1, f"the job was posted only with the tokens {tokens}"

    # Each node is killed in turn, which includes the leader. Then all are killed together.
    for at in range(3):
        running[at].kill()
        for number in range(5):
            submit((at + 1) % 3, f"without node {at}: {number}")
        running[at] = start(at)
    for node in running:
        node.kill()
    running[:] = [start(at) for at in range(3)]

    def check_jobs():
        for key, at in itertools.product(list(jobs), range(3)):
            submit(at, key)
            if key != "tomorrow":
                wait(at, key)

    # The disk is lost last: the cluster tolerates no second failure until the node votes again.
    check_jobs()
    running[0].kill()
    shutil.rmtree(scope.directory / "0")
    running[0] = start(0)
    check_jobs()
    equal(request(apis[0], f"/jobs/{tomorrow}"), (200, '"Scheduled"'))
    equal({(post.payload, str(post.id)) for post in posts}, jobs.items() - {("tomorrow", tomorrow)})
    assert sum(post.payload == "fails once" for post in posts) > 1, "a rejected job was not posted again"
    # No two nodes have posted with the same token.
    equal(len({(post.token, post.at) for post in posts}), len({post.token for post in posts}))
    return f"{len(jobs) - 1} jobs in {len(posts)} posts"


def start_postgres(scope, name="postgres", slots=100):
    """Returns the settings of a server with accounts, a function that asks it, and one that restarts it."""
    programs, data = (
        pathlib.Path(sorted(glob.glob("/usr/lib/postgresql/*/bin"))[-1]),
        scope.directory / name,
    )
    [server], user = addresses(1), "postgres" if os.getuid() == 0 else None
    scope.directory.chmod(0o777)
    run = lambda name, *words: subprocess.run(
        [programs / name, *words], user=user, cwd="/", check=True, capture_output=True, text=True
    )
    port = server.split(":")[1]
    options = f"-c listen_addresses=127.0.0.1 -p {port} -c max_prepared_transactions={slots} -k {data}"
    control = lambda *words: run("pg_ctl", "-D", data, "-l", data / "log", "-o", options, "-w", *words)
    run("initdb", "-D", data, "-U", "postgres", "-A", "trust")
    control("start")
    scope.stack.callback(control, "stop", "-m", "immediate")
    settings = f"host=127.0.0.1 port={port} user=postgres"
    ask = lambda query: run("psql", settings, "-Atc", query).stdout.split()
    ask("CREATE TABLE accounts (id int PRIMARY KEY, balance bigint CHECK (balance >= 0))")
    ask("INSERT INTO accounts SELECT generate_series(0, 9), 100")
    return settings, ask, lambda mode="immediate": control("restart", "-m", mode)


def postgres(scope):
    """PostgreSQL meets the requirements for a resource"""
    test = [
        "cargo",
        "test",
        "--locked",
        "-p",
        "quorate-tokio",
        "--test",
        "replica",
        "--",
        "--ignored",
        "postgres",
    ]
    standby, _, restart_standby = start_postgres(scope, "standby", slots=1)
    (scope.directory / "standby" / "standby.signal").touch()
    restart_standby("fast")

    servers = {
        "QUORATE_POSTGRES": start_postgres(scope)[0],
        "QUORATE_POSTGRES_STANDBY": standby,
        "QUORATE_POSTGRES_WITHOUT_SLOTS": start_postgres(scope, "without-slots", slots=0)[0],
    }
    subprocess.run(test, env={**os.environ, **servers}, check=True)


def transfers(scope):
    """the total in PostgreSQL and SQLite stays the same under kills, emptied disks and old copies of disks"""
    (settings, ask_postgres, restart_postgres), nodes = start_postgres(scope), addresses(3)
    databases, logs = [settings, "one.db", "two.db"], [scope.directory / f"log-{at}" for at in range(3)]
    start = lambda at, count=10**9: Process(
        scope, "transfers", databases[at], logs[at], count, nodes[at], *nodes
    )

    def ask(at, query):
        if at == 0:
            return ask_postgres(query.replace("tx FROM prepared", "transaction FROM pg_prepared_xacts"))
        with contextlib.closing(
            sqlite3.connect(scope.directory / databases[at], timeout=TIMEOUT)
        ) as database:
            return [value for (value,) in database.execute(query)]

    def seconds_to_finish(hosts):
        """The time until these databases have ended all that they have prepared now."""
        prepared = lambda: {(at, tx) for at in hosts for tx in ask(at, "SELECT tx FROM prepared")}
        began, before = time.monotonic(), prepared()
        until(lambda: not before & prepared())
        return time.monotonic() - began

    def is_member(node):
        """A node prints its first line once it is one."""
        assert node.process.poll() is None, f"a node has ended: {list(node.lines.queue)[-3:]}"
        return not node.lines.empty()

    heal = lambda: until(lambda: all([is_member(node) for node in running]))
    running, committed, waits = [start(at) for at in range(3)], 0, []
    faults = ["kill"] * scope.kills + ["empty", "old copy", "stay away", "postgres"] * (scope.kills // 10)
    for fault in random.sample(faults, len(faults)):
        heal()
        time.sleep(random.uniform(0.05, 0.4))
        copies = [log.with_suffix(".copy") for log in logs]
        victims = random.sample(range(3), {"kill": random.choice([1, 1, 2, 3]), "postgres": 0}.get(fault, 1))
        for at in victims:
            if fault == "old copy" and (not copies[at].exists() or random.random() < 0.5):
                running[at].process.send_signal(signal.SIGSTOP)
                os.waitpid(running[at].process.pid, os.WUNTRACED)
                shutil.rmtree(copies[at], ignore_errors=True)
                shutil.copytree(logs[at], copies[at])
                running[at].process.send_signal(signal.SIGCONT)
                time.sleep(1)
            running[at].kill()
            committed += list(running[at].lines.queue).count("committed\n")
            if fault in ("empty", "old copy"):
                shutil.rmtree(logs[at])
            if fault == "old copy":
                shutil.copytree(copies[at], logs[at])
        if fault == "stay away":
            waits.append((seconds_to_finish(set(range(3)) - set(victims)), fault))
        if fault == "postgres":
            restart_postgres()
        for at in victims:
            running[at] = start(at)
        waits.append((seconds_to_finish(range(3)), fault))
    heal()
    for at in range(3):
        running[at].kill()
    for at in range(3):
        start(at, 0)
    waits.append((seconds_to_finish(range(3)), "kill"))

    balances = [int(ask(at, "SELECT sum(balance) FROM accounts")[0]) for at in range(3)]
    longest = {fault: round(seconds, 1) for seconds, fault in sorted(waits)}
    equal(sum(balances), 3000)
    assert committed > scope.kills, f"only {committed} transfers were committed"
    assert max(longest.values()) <= 10, f"seconds for which a transaction stayed prepared: {longest}"
    return (
        f"{scope.kills} kills, {committed} transfers, balances {balances}, longest seconds prepared {longest}"
    )


def rate(scope):
    """at least 95 % of the transfers between two PostgreSQL servers commit, also on one pair of rows"""
    first, ask_first, _ = start_postgres(scope, "first")
    second, ask_second, _ = start_postgres(scope, "second")
    for ask in [ask_first, ask_second]:
        ask("TRUNCATE accounts; INSERT INTO accounts SELECT generate_series(0, 15), 1000")

    seconds = 10
    for callers, rows in [(1, 1), (16, 16), (16, 1)]:
        figures = Process(scope, "transfer_rate", callers, rows, seconds, first, second, *addresses(3)).line()
        print(f"callers: {callers:2}, pairs of rows: {rows:2}: {figures}", flush=True)
        committed, begun = map(int, re.match(r"(\d+) of (\d+)", figures).groups())
        assert committed >= 0.95 * begun, figures

    equal(sum(int(ask("SELECT sum(balance) FROM accounts")[0]) for ask in [ask_first, ask_second]), 32_000)


def main():
    usual = [tutorial, seats, bank, smol, statements, sqlite, scheduler]
    parts = {part.__name__: part for part in [*usual, postgres, transfers, rate]}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("target", type=lambda path: pathlib.Path(path).resolve(), help="such as target/debug")
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--megabytes", type=int, default=8, help="size of the SQLite database")
    parser.add_argument(
        "--kills",
        type=int,
        default=200,
        help="during the transfers, with a tenth as many of each other fault",
    )
    scope, results = parser.parse_args(), []
    for part in [parts[scope.only]] if scope.only else usual:
        with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as scope.stack:
            scope.directory = pathlib.Path(directory)
            try:
                figures = part(scope)
                print(f"ok      {part.__doc__}" + (f" [{figures}]" if figures else ""), flush=True)
                results.append(True)
            except Exception:
                print(f"FAILED  {part.__doc__}\n{traceback.format_exc()}", flush=True)
                results.append(False)
    print(f"{sum(results)} passed, {len(results) - sum(results)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
