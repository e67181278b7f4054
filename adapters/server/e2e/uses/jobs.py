"""A word count by map and reduce, while its workers and a node die."""

import contextlib
import itertools
import os
import pathlib
import random
import signal
import subprocess
import sys


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster

ROOT = pathlib.Path(__file__).parents[4]
PYTHON = ROOT / "adapters" / "server" / "clients" / "python"
sys.path.append(str(PYTHON))
from quorate import Job

TEXTS, TEXT_BYTES = 16, 400_000


def children(process):
    """The processes that a process has started, without Python's resource tracker."""
    found = []
    for path in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended
            parent = int((path / "stat").read_text().rpartition(")")[2].split()[1])
            if parent == process.pid and b"resource_tracker" not in (path / "cmdline").read_bytes():
                found.append(int(path.name))
    return found


def signal_worker(process, number):
    """Sends a signal to one of the workers, and returns its process ID.

    `None` if the job has ended before.
    """

    def attempt():
        with contextlib.suppress(IndexError, ProcessLookupError):  # between two phases
            os.kill(worker := random.choice(children(process)), number)
            return [worker]
        return process.poll() is not None and [None]

    return until("there are workers", attempt, TIMEOUT)[0]


def write_texts(directory):
    """Texts of equal size, each from all pages of the documentation."""
    pages = [page.read_text() for page in (ROOT / "docs").rglob("*.md")]
    for number in range(TEXTS):
        text = "".join(itertools.islice(itertools.cycle(random.sample(pages, len(pages))), 2 * len(pages)))
        (directory / f"text-{number}").write_text(text[:TEXT_BYTES])
    return [str(directory / f"text-{number}") for number in range(TEXTS)]


def records(claims, nodes):
    with claims.claim("of two attempts at a part, the first record counts, also if it is sent twice"):
        one, other = Job(nodes, "records", 2), Job(nodes[::-1], "records", 2)
        equal([one.commit(0, ["a"]), other.commit(0, ["b"]), one.commit(0, ["a"])], [True, False, True])
        equal((other.missing(), other.publish()), ([1], None))
        assert other.commit(1, ["c", "d"])
        equal((one.publish(), one.missing()), ([["a"], ["c", "d"]], []))


def jobs(claims, binary, directory, options=()):
    with Cluster(binary, directory / "cluster") as cluster:
        leader = cluster.leader()
        nodes = tuple(f"{HOST}:{node.port}" for node in cluster.nodes)
        records(claims, nodes)
        command = [
            sys.executable,
            PYTHON / "examples" / "word_count.py",
            ",".join(nodes),
            *write_texts(directory),
        ]
        command += ["--name", "words", "--workers", "3", *options]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        process = subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        )
        cluster.commands.append(process)
        job = Job(nodes, "words:map", TEXTS)

        def recorded(count, seconds=TIMEOUT):
            until(f"{count} parts are recorded", lambda: len(job.missing()) <= TEXTS - count, seconds)

        with claims.claim("each part of a word count counts once, although workers and a node die") as note:
            recorded(1)
            killed = signal_worker(process, signal.SIGKILL)
            leader.send(signal.SIGKILL)
            leader.ended()
            recorded(TEXTS // 2)
            late = signal_worker(process, signal.SIGSTOP)
            # A backup attempt does its part, unless the others wait for it because it was fetching its next
            # part.
            with contextlib.suppress(AssertionError):
                recorded(TEXTS, 5)
            # A job that has ended without the worker has killed it.
            with contextlib.suppress(ProcessLookupError):
                if late:
                    os.kill(late, signal.SIGCONT)
            said, _ = process.communicate(timeout=TIMEOUT)
            note(said.strip() + ("" if killed and late else "; it ended before a signal"))
            equal(process.returncode, 0)
