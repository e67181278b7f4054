"""The examples of the server and its clients, while their processes and the leader die."""

import contextlib
import os
import random
import re
import signal
import sys
import time

import pytest
from quorate_client import Client, Job

from cluster import ROOT, until

SERVER = ROOT / "adapters/server"


@pytest.fixture
def nodes(cluster, monkeypatch):
    """The addresses of three servers, as an argument."""
    monkeypatch.setenv("PYTHONPATH", str(SERVER / "clients/python"), prepend=os.pathsep)
    cluster.serve()
    return ",".join(cluster.addresses)


def restart_leader(cluster):
    time.sleep(2)
    leader = cluster.leader()
    leader.kill()
    cluster.leader()
    leader.start()


def test_each_audit_of_the_bank_finds_the_same_sum(cluster, nodes):
    bank = cluster.spawn(sys.executable, SERVER / "examples/bank.py", nodes, "--seconds", 15)
    assert bank.line() == "open"
    for _ in range(3):
        restart_leader(cluster)

    assert bank.wait() == 0
    assert int(re.search(r"(\d+) transfers", bank.output())[1]) > 20
    assert int(re.search(r"(\d+) audits", bank.output())[1]) > 5


def test_each_trip_is_booked_as_a_whole_or_undone(cluster, nodes):
    trips = cluster.spawn(sys.executable, SERVER / "examples/trip.py", nodes, "--trips", 30, "--seconds", 8)
    assert trips.line() == "started"
    restart_leader(cluster)

    assert trips.wait() == 0
    booked, undone, kills = map(int, re.findall(r"\d+", trips.output())[:3])
    assert booked + undone == 30
    assert booked <= 20
    assert kills > 5


def test_first_record_of_a_part_counts_also_if_it_is_sent_twice(cluster, nodes):
    one = Job(cluster.addresses, "records", 2)
    other = Job(cluster.addresses[::-1], "records", 2)
    assert [one.commit(0, ["a"]), other.commit(0, ["b"]), one.commit(0, ["a"])] == [True, False, True]
    assert (other.missing(), other.publish()) == ([1], None)

    assert other.commit(1, ["c", "d"])
    assert (one.missing(), one.publish()) == ([], [["a"], ["c", "d"]])


def test_each_part_of_a_word_count_counts_once(cluster, nodes, tmp_path):
    pages = [page.read_text() for page in (ROOT / "docs").rglob("*.md")]
    texts = [tmp_path / f"text-{number}" for number in range(16)]
    for text in texts:
        text.write_text("".join(random.sample(pages, len(pages)))[:400_000])

    leader = cluster.leader()
    example = SERVER / "clients/python/examples/word_count.py"
    counting = cluster.spawn(sys.executable, example, nodes, *texts, "--name", "words", "--workers", 3)
    job = Job(cluster.addresses, "words:map", len(texts))

    def signal_worker(number):
        """There are no workers between two phases, or after the end."""
        worker = cluster.run("pgrep", "--newest", "--parent", counting.pid, status=None).stdout
        if worker:
            os.kill(int(worker), number)
        return worker or counting.poll() is not None

    until(lambda: len(job.missing()) < len(texts))
    until(lambda: signal_worker(signal.SIGKILL), ignore=ProcessLookupError)
    leader.kill()
    until(lambda: len(job.missing()) <= len(texts) / 2)

    # A backup attempt does the part of a paused worker, unless that worker has locked the queue of parts.
    until(lambda: signal_worker(signal.SIGSTOP), ignore=ProcessLookupError)
    with contextlib.suppress(TimeoutError):
        until(lambda: not job.missing(), timeout=5)
    counting.signal_group(signal.SIGCONT)
    assert counting.wait() == 0


@pytest.mark.parametrize("language", ["Python", "Rust"])
def test_one_candidate_leads_at_a_time_and_an_observer_sees_each(cluster, nodes, language):
    if language == "Rust":
        program = [cluster.program("examples/leader")]
    else:
        program = [sys.executable, SERVER / "clients/python/examples/leader.py"]

    changes = Client(cluster.addresses).observe("reports")
    assert next(changes) == []
    candidates = [cluster.spawn(*program, nodes, "reports", 1.5) for _ in range(4)]
    observed = []

    def lines():
        """The time, the token and the process of each line that a leader has printed."""
        for process in candidates:
            for token, at in re.findall(r"^(\d+) ([\d.]+)\n", process.output(), re.M):
                yield float(at), int(token), process

    def next_leader():
        seen = max(observed, default=0)
        _, token, process = until(lambda: max((line for line in lines() if line[1] > seen), default=None))
        while max(observed, default=0) < token:
            observed.extend(holder.token for holder in next(changes))
        return process

    leader = next_leader()
    for has_all_nodes in (True, False):
        if not has_all_nodes:
            cluster.leader().kill()
        leader.kill()
        paused = next_leader()
        paused.send_signal(signal.SIGSTOP)
        leader = next_leader()
        paused.send_signal(signal.SIGCONT)
        time.sleep(0.3)  # a stale leader would print meanwhile

    tokens_by_time = [token for _, token, _ in sorted(lines())]
    assert tokens_by_time == sorted(tokens_by_time)
    assert observed == sorted(set(observed))
    assert len(set(tokens_by_time) & set(observed)) >= 5
