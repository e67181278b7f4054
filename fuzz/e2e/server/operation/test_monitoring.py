"""Health checks, metrics, logs and the status page."""

import collections
import html
import json
import re

import pytest
from redis.exceptions import OutOfMemoryError

from cluster import LOOPBACK, ROOT, TIMEOUT, http_request, until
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


def test_cluster_is_degraded_until_each_listed_node_has_joined(cluster):
    first, *others = cluster.add_servers(hosts=[None] * 4)
    cluster.quorate("init", *first.location)

    def has_verdict(health, reason=""):
        verdict = first.status()["verdict"]
        return verdict["health"] == health and reason in " ".join(verdict["reasons"])

    cluster.start(first, *others[:2])
    until(lambda: has_verdict("degraded", f"no node has joined at {others[2].peer_address}"))
    others[2].start()
    until(lambda: has_verdict("healthy"))

    first.quorate("members", "remove", others[2].peer_address)
    until(lambda: has_verdict("healthy"))
    first.quorate("members", "remove", others[1].peer_address)
    until(lambda: has_verdict("degraded", "only 2 voters"))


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


def wait_for_verdict(node, health, reason=""):
    """Waits until the command line, the page and the probe all show this verdict."""

    def check():
        verdict = node.status()["verdict"]
        assert verdict["health"] == health and reason in " ".join(verdict["reasons"])
        assert page_values(node)["verdict"] == verdict

        exit_status, http_status = (3, 503) if health == "unavailable" else (0, 200)
        assert f"node {node.number} is {health}" in node.quorate("status", status=exit_status).stdout
        return http_request(node.http, "/readyz")[0] == http_status

    until(check, ignore=AssertionError)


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
    assert (status, text.split(":")[0]) == (503, "unavailable")
    assert http_request(last.http, "/livez") == (200, "ok\n")
    assert metrics(last)["readable"] == 0
    assert metrics(last)["peer_silent_seconds"] > 0
    until(lambda: "Q101" in logged(last, "code"))


def test_node_is_ready_with_a_dead_peer_and_not_without_a_majority(cluster, nodes):
    one, two, _ = nodes
    wait_for_verdict(one, "healthy")
    cluster.kill(*nodes)

    one.start()
    until(lambda: "Q101" in one.process.output())
    assert "ready" not in one.process.output()
    wait_for_verdict(one, "unavailable", "1 of 3 voters available")

    two.start()
    wait_for_verdict(one, "degraded", "node 3 is unreachable")
    until(lambda: "node 1 ready" in one.process.output())


def test_dead_node_is_unreachable_and_has_no_round_trip(cluster, nodes):
    leader = cluster.leader()
    dead, live = cluster.others(leader)

    def peer():
        return next(peer for peer in page_values(leader)["peers"] if peer["node"] == dead.id)

    leader.quorate("members", "leadership", leader.address, "preferred")
    until(lambda: peer()["round_trip"])
    dead.kill()
    until(lambda: not peer()["is_live"])
    assert peer()["round_trip"] == 0

    until(lambda: [id for id, member in live.members().items() if not member["reachable"]] == [dead.id])
    assert f"{dead.id}  member, unreachable" in live.quorate("members").stdout


def test_node_without_an_id_is_unavailable(cluster, nodes):
    one = nodes[0]
    cluster.kill(*nodes)
    one.wipe()
    one.start()

    until(lambda: "listening" in one.process.output())
    assert "ready" not in one.process.output()
    assert page_values(one)["verdict"]["health"] == "unavailable"
    assert "unavailable: this node is not a member" in one.quorate("status", status=3).stderr


def test_nodes_whose_disks_hang_are_unavailable(cluster, nodes, tmp_path):
    library = cluster.compile_library(ROOT / "fuzz/e2e/faults/slow_disk.c")
    delay = tmp_path / "delay"
    cluster.kill(*nodes)
    for node in nodes:
        node.host.environment.update(LD_PRELOAD=library, SYNC_DELAY=delay, DELAYED_SYNCS="/dev/null")
        node.start()
    leader = cluster.leader()
    wait_for_verdict(leader, "healthy")

    delay.write_bytes(bytes(1_000_000))
    leader.send("SET", "key", "value")
    for node in nodes:
        wait_for_verdict(node, "unavailable", "check the disk")

    delay.unlink()
    wait_for_verdict(leader, "healthy")


@pytest.mark.release
def test_node_with_a_full_keyspace_is_degraded_and_ready(cluster):
    [node] = cluster.add_servers(hosts=[None])
    node.http = f"{LOOPBACK}:{cluster.port()}"
    node.command += ["--http", node.http]
    cluster.quorate("init", *node.location)
    node.start()

    client = node.wait_until_serving()
    with pytest.raises(OutOfMemoryError, match="the keyspace is full"):
        for key in range(2000):
            client.set(key, bytes(500_000))
    wait_for_verdict(node, "degraded", "the keyspace is full")
    until(lambda: "Q206" in node.process.output())

    client.delete(*range(10))
    wait_for_verdict(node, "healthy")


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
    until(lambda: shows(two, "quorate, node 2", "healthy", *cluster.addresses, name, value))
    until(lambda: shows(two, "requests/s", "p99", "applied index", "term", "follower", "lag"))
    # Both charts of requests have a scale.
    until(lambda: page(one).count("0 to ") == 2)

    three.kill()
    until(lambda: shows(one, "degraded", "one more failure loses quorum"))
    two.kill()
    until(lambda: shows(one, "unavailable", "no quorum", "explain Q101"))
