"""Health checks, metrics, logs and status page of nodes, also without a majority."""

import html
import json
import re
import signal
import subprocess
import threading
import time
import urllib.error
import urllib.request


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster, free_ports

# Time limit of an answer. A node may wait for a majority for a second.
ANSWER_SECONDS = 10


def get(node, path):
    """Status and text of an answer."""
    try:
        with urllib.request.urlopen(f"http://{HOST}:{node.http}{path}", timeout=ANSWER_SECONDS) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return None, str(error)


def metrics(node):
    """The value of each metric. Those that differ in their labels only are added."""
    status, text = get(node, "/metrics")
    equal((status, text[-6:]), (200, "# EOF\n"))
    values = {}
    for name, value in re.findall(r"^(quorate_\w+)(?:\{.*\})? (\S+)$", text, re.MULTILINE):
        values[name] = values.get(name, 0) + float(value)
    return values


def monitored(binary, directory):
    """A cluster whose nodes serve HTTP."""
    cluster = Cluster(binary, directory, options=["--log", "json"])
    for node, port in zip(cluster.nodes, free_ports(3)):
        node.http = port
        node.command += ["--http", str(port)]
    return cluster


def logged(node):
    """The log lines of a node. Its other output is no JSON."""
    return [json.loads(line) for line in node.log.read_text().splitlines() if line.startswith("{")]


def page(claims, binary, directory):
    """The status page in a browser, which needs `chromium`."""
    with monitored(binary, directory) as cluster:
        cluster.leader()
        one, two, three = cluster.nodes
        client = one.client()
        holder, waiter = (client.execute_command("LOCK.OPEN", number, 600_000) for number in (1, 2))

        def shown(node):
            """The text of the page after three seconds, without markup."""
            command = [
                "chromium",
                "--headless",
                "--no-sandbox",
                "--disable-gpu",
                "--virtual-time-budget=3000",
                "--dump-dom",
            ]
            browser = subprocess.run(
                [*command, f"http://{HOST}:{node.http}"], capture_output=True, text=True, timeout=TIMEOUT
            )
            body = browser.stdout.split("<footer>")[0].split("</style>")[1]
            return html.unescape(re.sub(r"<[^>]*>", " ", body))

        with claims.claim("the page shows nodes, leaders and locks, and takes no name for markup"):
            name = "<b onclick=alert(1)>printer</b>"
            client.execute_command("LOCK.ACQUIRE", holder, name, 0, "VALUE", "<i>web1</i>: lpr")
            waiting = threading.Thread(
                target=lambda: one.client().execute_command("LOCK.ACQUIRE", waiter, name, 300_000),
                daemon=True,
            )
            waiting.start()
            until("the waiter is shown", lambda: metrics(two)["quorate_lock_waiters"] == 1, TIMEOUT)
            text = shown(two)
            assert "quorate, node 2" in text and "The cluster serves." in text, text
            assert all(f"{HOST}:{node.port}" in text for node in cluster.nodes) and name in text, text
            assert "<i>web1</i>: lpr" in text, text
            until("the requests are drawn", lambda: shown(one).count("0 to ") == 2, TIMEOUT)
            client.execute_command("LOCK.CLOSE", holder)
            waiting.join(TIMEOUT)
        with claims.claim("with one node dead, the page says that the next failure stops the cluster"):
            three.send(signal.SIGKILL)
            three.ended()
            until("it says so", lambda: "the next failure stops the cluster" in shown(one), TIMEOUT)
        with claims.claim("without a majority, the page says so"):
            two.send(signal.SIGKILL)
            two.ended()
            text = shown(one)
            assert "No majority" in text and "explain Q101" in text, text


def monitoring(claims, binary, directory):
    claim = claims.claim
    with monitored(binary, directory) as cluster:
        one, two, three = cluster.nodes
        with claim("each node of a new cluster becomes ready"):
            until(
                "all are ready",
                lambda: all(get(node, "/readyz") == (200, "ok\n") for node in cluster.nodes),
                TIMEOUT,
            )
            equal(get(one, "/livez?verbose"), (200, "node: ok\ndisk: ok\n"))
        with claim("requests, commits, syncs and round trips are measured"):
            before, client = metrics(one), one.client()
            for number in range(50):
                client.set(f"key:{number}", "value")
                client.get(f"key:{number}")
            after = metrics(one)
            # The client also sends its name and version.
            assert after["quorate_request_seconds_count"] - before["quorate_request_seconds_count"] >= 100, (
                after
            )
            assert after["quorate_commit_seconds_count"] - before["quorate_commit_seconds_count"] >= 50, after
            assert after["quorate_disk_sync_seconds_sum"] > before["quorate_disk_sync_seconds_sum"], after
            assert after["quorate_keyspace_keys"] >= 50, after
            trips = lambda: sum(
                metrics(node)["quorate_peer_round_trip_seconds_count"] for node in cluster.nodes
            )
            until("round trips are measured", lambda: trips() > 0, TIMEOUT)
        with claim("a session that waits for a lock is shown, and one that expires is counted"):
            session, waiter = (client.execute_command("LOCK.OPEN", number, 60_000) for number in (1, 2))
            client.execute_command("LOCK.ACQUIRE", session, "printer", 0)
            waiting = threading.Thread(
                target=lambda: one.client().execute_command("LOCK.ACQUIRE", waiter, "printer", 30_000),
                daemon=True,
            )
            waiting.start()
            until("the waiter is shown", lambda: metrics(two)["quorate_lock_waiters"] == 1, TIMEOUT)
            time.sleep(0.1)
            equal([lock["session"] for lock in json.loads(get(two, "/status")[1])["locks"]], [session])
            assert 0.1 < metrics(one)["quorate_lock_longest_wait_seconds"] < TIMEOUT
            client.execute_command("LOCK.CLOSE", session)
            waiting.join(TIMEOUT)
            equal(metrics(one)["quorate_lock_longest_wait_seconds"], 0)
            client.execute_command("LOCK.OPEN", 3, 100)
            until(
                "the end is counted",
                lambda: metrics(two)["quorate_lock_sessions_expired_total"] >= 1,
                TIMEOUT,
            )
        with claim("the values of the page have the requests of the last minutes"):
            traffic = lambda: json.loads(get(one, "/status")[1])["traffic"]
            until(
                "an interval ends",
                lambda: any(interval["requests"] and interval["mean"] for interval in traffic()),
                TIMEOUT,
            )
        with claim("without a majority, a node works but is not ready, and says why"):
            for node in (two, three):
                node.send(signal.SIGKILL)
                node.ended()
            status, text = get(one, "/readyz?verbose")
            equal((status, text.splitlines()[0]), (503, "reads: no majority confirmed a read within 1 s"))
            equal(get(one, "/livez"), (200, "ok\n"))
            values = metrics(one)
            equal(values["quorate_readable"], 0)
            assert values["quorate_peer_silent_seconds"] > 0
        with claim("the log has elections, and the loss of the majority with its code"):
            elected = [line for line in logged(one) if line["message"] == "elected a leader"]
            assert elected, logged(one)
            until(
                "the loss is logged", lambda: any(line.get("code") == "Q101" for line in logged(one)), TIMEOUT
            )
        with claim("only GET and known paths are answered"):
            equal(get(one, "/keys")[0], 404)
            request = urllib.request.Request(f"http://{HOST}:{one.http}/metrics", method="POST")
            try:
                urllib.request.urlopen(request, timeout=ANSWER_SECONDS)
                raise AssertionError("POST was answered")
            except urllib.error.HTTPError as error:
                equal(error.code, 405)
