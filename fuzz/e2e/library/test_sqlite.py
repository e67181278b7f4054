"""The example `sqlite`, a replicated database."""

import random
import re
import time

import pytest

from cluster import until
from library.examples import add_replicas, bootstrap_ready, start_ready

ROW_BYTES = 400_000
MAX_MEMORY_MIB = 286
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


def insist(node, line):
    """Repeats a statement that does no harm twice, since a busy host may let one time out."""
    return until(lambda: re.match("Ok.*", node.process.ask(line)))[0]


def term(node):
    line = node.process.ask(".status")
    while not line.startswith("term"):
        line = node.process.line()
    return int(line.split()[1])


def restart_seconds(node):
    node.kill()
    began = time.monotonic()
    start_ready(node)
    return round(time.monotonic() - began, 1)


def test_no_statement_stops_a_node_or_differs_when_applied_later(cluster):
    one, two, three = add_replicas(cluster, "sqlite")
    bootstrap_ready(one, two, three)
    three.kill()
    insist(one, "SELECT 1")
    for line, expected in STATEMENTS:
        assert expected in one.process.ask(line), line[:200]

    time.sleep(1)  # the clock of a later node has to differ
    two.kill()
    start_ready(two, three)
    dump = (
        "SELECT sql FROM sqlite_schema; SELECT rowid, * FROM visits; SELECT * FROM shelf; SELECT * FROM book"
    )
    assert insist(one, dump) == insist(two, dump) == insist(three, dump) != "Ok([])"


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("mib", [8, pytest.param(2048, marks=pytest.mark.release)])
def test_new_node_copies_the_database_while_writes_continue(cluster, record_property, mib):
    *founders, new = add_replicas(cluster, "sqlite", count=4)
    bootstrap_ready(*founders)
    writer = founders[0]
    rows = range(mib * 2**20 // ROW_BYTES + 1)

    # These bytes cannot be compressed.
    insist(writer, f"CREATE TABLE IF NOT EXISTS seed AS SELECT x'{random.randbytes(ROW_BYTES).hex()}' bytes")
    insist(writer, "CREATE TABLE IF NOT EXISTS large (id INTEGER PRIMARY KEY, bytes BLOB)")
    insist(writer, "CREATE TABLE IF NOT EXISTS small (id INTEGER PRIMARY KEY, text TEXT)")
    for first in rows[::25]:
        ids = ", ".join(f"({id})" for id in rows[first : first + 25])
        insist(writer, f"INSERT OR IGNORE INTO large SELECT column1, bytes FROM (VALUES {ids}), seed")
    for node in founders:
        assert insist(node, "SELECT max(id) FROM large") == f"Ok([[Integer({rows[-1]})]])"
        assert node.process.memory_mib("VmHWM") < MAX_MEMORY_MIB
    record_property("seconds to restart", restart_seconds(founders[2]))

    first_term = term(writer)
    latencies = []
    new.start()
    while new.is_running() and not new.process.output():
        began = time.monotonic()
        insist(writer, f"INSERT OR IGNORE INTO small VALUES ({len(latencies)}, '{'x' * 200}')")
        latencies.append(time.monotonic() - began)
    assert new.process.line() == "ready"

    memory = max(node.process.memory_mib("VmHWM") for node in cluster.nodes)
    record_property("copy", f"{sum(latencies):.0f} s, {term(writer) - first_term} elections, {memory} MiB")
    record_property("writes meanwhile", f"{len(latencies)} of up to {max(latencies):.2f} s")
    record_property("seconds to restart the copy", restart_seconds(new))
    assert memory < MAX_MEMORY_MIB

    assert insist(new, "SELECT count(*) FROM small") == f"Ok([[Integer({len(latencies)})]])"
    for first in rows[::100]:
        intact = f"id BETWEEN {first} AND {first + 99} AND bytes = (SELECT bytes FROM seed)"
        count = len(rows[first : first + 100])
        assert insist(new, f"SELECT count(*) FROM large WHERE {intact}") == f"Ok([[Integer({count})]])"
