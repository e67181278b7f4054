"""`quorate limits`, and the limits in the status and the metrics."""

import json

import pytest
from redis import ResponseError

from cluster import LOOPBACK, http_request, until
from server.actions import acquire, join, open_session, restore

DEFAULTS = {"locks": 100_000, "waiters": 100_000, "sessions": 100_000, "key_bytes": 512 << 20}


def limits(node, *options):
    report = json.loads(node.quorate("limits", *options, "-o", "json").stdout)
    return {name: table["limit"] for name, table in report.items()}


def test_limits_survive_a_restart_a_join_and_a_restore(cluster):
    one, two, three = cluster.serve()
    until(lambda: limits(one) == DEFAULTS)
    client = two.client()
    session = open_session(client)
    tokens = [acquire(client, session, name) for name in "abc"]

    changed = DEFAULTS | {"locks": 2, "key_bytes": 2 << 30}
    assert limits(one, "--locks", 2, "--key-bytes", "2GiB") == changed
    assert "CONFIG SET max-locks 2 max-key-bytes 2147483648" in one.log.read_text()
    three.quorate("backup", "backup")

    cluster.kill(one, two, three)
    cluster.start(one, two, three)
    for node in [one, two, three, join(one), restore(cluster, "backup")]:
        client = node.wait_until_serving()
        assert limits(node) == changed
        assert acquire(client, session, "a") == tokens[0]
        with pytest.raises(ResponseError, match="quorate limits --locks N"):
            acquire(client, open_session(client), "d")


def test_each_view_shows_how_full_the_tables_are(cluster):
    http = f"{LOOPBACK}:{cluster.port()}"
    (node,) = cluster.serve("--http", http, hosts=[None])
    client = node.client()
    acquire(client, open_session(client), "a")

    table = node.quorate("limits", "--locks", 4, "--key-bytes", 64).stdout.splitlines()
    assert [line.split() for line in table[:2]] == ["table used limit full".split(), "locks 1 4 25 %".split()]
    assert "limits used: locks 25 %, waiters 0 %" in node.quorate("status").stdout
    for report in (node.status(), json.loads(http_request(http, "/status")[1])):
        assert report["limits"]["locks"] == {"used": 1, "limit": 4}

    metrics = http_request(http, "/metrics")[1].splitlines()
    assert {'quorate_table_used{table="locks"} 1.0', 'quorate_table_limit{table="locks"} 4.0'} <= set(metrics)
    assert f"quorate_keyspace_limit_bytes {64 << 20}.0" in metrics

    assert "must be from 1 to" in node.quorate("limits", "--locks", 0, status=1).stderr
    assert "give a size from" in node.quorate("limits", "--key-bytes", "64KiB", status=2).stderr
