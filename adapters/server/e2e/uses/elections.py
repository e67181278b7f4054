"""Leaders among processes that are killed and paused, while a node dies, too."""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster
from uses.jobs import PYTHON
from quorate import Client

CANDIDATES = 4
TTL = 1.5
FAULTS = [signal.SIGKILL, signal.SIGSTOP, None, signal.SIGKILL, signal.SIGSTOP]


class Candidates:
    """Processes that print the token and the time while they lead."""

    def __init__(self, cluster, directory, command):
        directory.mkdir()
        self.cluster, self.directory, self.command, self.processes = cluster, directory, command, {}
        for _ in range(CANDIDATES):
            self.start()

    def start(self):
        path = self.directory / f"candidate-{len(self.processes)}"
        environment = os.environ | {"PYTHONPATH": os.pathsep.join([*sys.path, str(PYTHON)])}
        with open(path, "ab") as log:
            process = subprocess.Popen(self.command, env=environment, stdin=subprocess.DEVNULL, stdout=log)
        self.cluster.commands.append(process)
        self.processes[path] = process

    def lines(self):
        """Token, time and process of each complete line."""
        for path, process in self.processes.items():
            for line in path.read_text().splitlines(keepends=True):
                if line.endswith("\n"):
                    token, at = line.split()
                    yield int(token), float(at), process

    def tokens(self):
        return {token for token, _, _ in self.lines()}

    def leader(self):
        """The latest token and its process."""
        return max(
            ((token, process) for token, _, process in self.lines()), key=lambda found: found[0], default=None
        )


def one_leads(claims, cluster, kind, candidates):
    with claims.claim(
        f"{kind}: one process leads at a time, although leaders are killed and paused, and a node dies"
    ) as note:
        previous = 0

        def elected():
            leader = candidates.leader()
            return leader if leader and leader[0] > previous else None

        for fault in FAULTS:
            previous, process = until("another process leads", elected, TIMEOUT)
            time.sleep(0.3)
            if fault is None:
                node = cluster.leader()
                node.send(signal.SIGKILL)
                node.ended()
                previous -= 1
                continue
            process.send_signal(fault)
            if fault == signal.SIGSTOP:
                until("another process leads", elected, TIMEOUT)
                process.send_signal(signal.SIGCONT)
            else:
                candidates.start()
        times = {}
        for token, at, _ in candidates.lines():
            times.setdefault(token, []).append(at)
        leaderships = [(min(times[token]), max(times[token])) for token in sorted(times)]
        assert len(leaderships) >= len(FAULTS) - FAULTS.count(None), leaderships
        for (_, end), (begin, _) in zip(leaderships, leaderships[1:]):
            assert end < begin, leaderships
        note(f"{len(leaderships)} leaders")


def elections(claims, binary, directory):
    programs = {"Python": [sys.executable, PYTHON / "examples" / "leader.py"]}
    rust = pathlib.Path(binary).parent / "examples" / "leader"
    if rust.exists():
        programs["Rust"] = [rust]
    else:
        claims.skip(
            "the Rust client",
            f"{rust} is not there; `cargo build -p quorate-server-client --examples` builds it",
        )
    for kind, program in programs.items():
        with Cluster(binary, directory / kind) as cluster:
            cluster.leader()
            nodes = [f"{HOST}:{node.port}" for node in cluster.nodes]
            seen = []

            def watch():
                with contextlib.suppress(Exception):  # the cluster is gone
                    for holders in Client(nodes).observe("reports"):
                        seen.append(holders)

            threading.Thread(target=watch, daemon=True).start()
            candidates = Candidates(
                cluster, directory / f"{kind}-logs", [*program, ",".join(nodes), "reports", str(TTL)]
            )
            one_leads(claims, cluster, kind, candidates)
            with claims.claim(f"{kind}: an observer sees all leaders, in the order of their tokens"):

                def tokens():
                    return [holder.token for holders in list(seen) for holder in holders]

                # A leader may print a line before the observer learns of it, or lose the lock before it
                # prints one.
                until(
                    "the observer has seen all leaders", lambda: candidates.tokens() <= set(tokens()), TIMEOUT
                )
                equal(tokens(), sorted(set(tokens())))
