"""Health checks, metrics, logs and the status page."""

import collections
import html
import json
import re

import pytest

from cluster import LOOPBACK, TIMEOUT, http_request, until
from server.actions import LONG_MILLIS, acquire, open_session


@pytest.fixture
def nodes(cluster):
    for node in cluster.add_servers("--log", "json"):
        port = cluster.port()
        node.http = f"{LOOPBACK}:{port}"
        node.command += ["--http", port]
    cluster.bootstrap(*cluster.nodes)
    until(lambda: all(http_request(node.http, "/readyz") == (200, "ok\n") for node in cluster.nodes))
    return cluster.nodes


def metrics(node):
    """The sum of each metric over its labels."""
    status, text = http_request(node.http, "/metrics")
    assert (status, text[-6:]) == (200, "# EOF\n")
    sums = collections.defaultdict(float)
    for name, value in re.findall(r"^quorate_(\w+)(?:\{.*\})? (\S+)$", text, re.M):
        sums[name] += float(value)
    return dict(sums)


def page_values(node):
    return json.loads(http_request(node.http, "/status")[1])


def logged(node, field):
    return [json.loads(line).get(field) for line in re.findall(r"^\{.*\n", node.log.read_text(), re.M)]


def test_only_get_and_known_paths_are_answered(nodes):
    until(lambda: http_request(nodes[0].http, "/livez?verbose") == (200, "node: ok\ndisk: ok\n"))
    assert http_request(nodes[0].http, "/keys")[0] == 404
    assert http_request(nodes[0].http, "/metrics", "POST")[0] == 405


def test_requests_commits_syncs_and_round_trips_are_measured(nodes):
    before = metrics(nodes[0])
    client = nodes[0].client()
    for key in range(50):
        client.set(key, "value")
        client.get(key)

    after = metrics(nodes[0])
    assert after["request_seconds_count"] >= before["request_seconds_count"] + 100
    assert after["commit_seconds_count"] >= before["commit_seconds_count"] + 50
    assert after["disk_sync_seconds_sum"] > before["disk_sync_seconds_sum"]
    assert after["keyspace_keys"] >= 50
    until(lambda: any(metrics(node)["peer_round_trip_seconds_count"] for node in nodes))
    until(lambda: any(span["requests"] and span["mean"] for span in page_values(nodes[0])["traffic"]))


def test_waiters_and_expired_sessions_are_counted(nodes):
    one, two, _ = nodes
    client = one.client()
    holder = open_session(client)
    acquire(client, holder, "printer")
    waiter = one.send("LOCK.ACQUIRE", open_session(client), "printer", LONG_MILLIS)
    until(lambda: metrics(two)["lock_waiters"] == 1)
    until(lambda: 0.1 < metrics(one)["lock_longest_wait_seconds"] < TIMEOUT)
    assert [lock["session"] for lock in page_values(two)["locks"]] == [holder]

    client.execute_command("LOCK.CLOSE", holder)
    assert waiter.read_response()
    assert metrics(one)["lock_longest_wait_seconds"] == 0

    open_session(client, 100)
    until(lambda: metrics(two)["lock_sessions_expired_total"] >= 1)


def test_node_without_a_majority_is_live_but_not_ready(cluster, nodes):
    last, *others = nodes
    until(lambda: "elected a leader" in logged(last, "message"))
    cluster.kill(*others)

    status, text = http_request(last.http, "/readyz?verbose")
    assert (status, text.splitlines()[0]) == (503, "reads: no majority confirmed a read within 1 s")
    assert http_request(last.http, "/livez") == (200, "ok\n")
    assert metrics(last)["readable"] == 0
    assert metrics(last)["peer_silent_seconds"] > 0
    until(lambda: "Q101" in logged(last, "code"))


@pytest.mark.release
def test_page_shows_nodes_locks_and_failures_in_a_browser(cluster, nodes):
    def page(node):
        options = ["--headless", "--no-sandbox", "--disable-gpu", "--virtual-time-budget=3000", "--dump-dom"]
        document = cluster.run("chromium", *options, "--user-data-dir=profile", f"http://{node.http}").stdout
        return html.unescape(re.sub(r"<[^>]*>", " ", document.split("<footer>")[0].split("</style>")[1]))

    def shows(node, *parts):
        text = page(node)
        return all(part in text for part in parts)

    one, two, three = nodes
    name = "<b onclick=alert(1)>printer</b>"
    value = "<i>web1</i>: lpr"
    acquire(one.client(), open_session(one.client()), name, 0, "VALUE", value)
    one.send("LOCK.ACQUIRE", open_session(one.client()), name, LONG_MILLIS)
    until(lambda: shows(two, "quorate, node 2", "The cluster serves.", *cluster.addresses, name, value))
    # Both charts of requests have a scale.
    until(lambda: page(one).count("0 to ") == 2)

    three.kill()
    until(lambda: shows(one, "the next failure stops the cluster"))
    two.kill()
    until(lambda: shows(one, "No majority", "explain Q101"))
