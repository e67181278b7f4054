#!/usr/bin/env python3
"""Prints the sleeps of threads and the system calls that a lone write takes on three nodes.

These counts vary with the load of the host. Needs Linux, perf, and the right to read tracepoints.
"""

import pathlib
import re
import statistics
import subprocess
import sys

from benchmark.build import build_checkout
from benchmark.cases import FEATURES, REPLICA, Case
from benchmark.clusters import Cluster

ROUNDS = 5
SECONDS = 2
LONE_WRITE = Case(FEATURES["write"], 1, 256)


def sleeps(nodes):
    """The sleeps so far, by thread."""
    counts = {}
    for node in nodes:
        for status in pathlib.Path(f"/proc/{node.pid}/task").glob("*/status"):
            try:
                text = status.read_text()
            except OSError:
                continue  # The thread has ended.
            counts[status] = int(re.search(r"^voluntary_ctxt_switches:\s*(\d+)", text, re.M)[1])
    return counts


def count_round(cluster):
    nodes = cluster.nodes
    processes = ",".join(str(node.pid) for node in nodes)
    # perf counts from the first line of this shell until its input ends.
    shell = ["sh", "-c", "echo; cat"]
    command = ["perf", "stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", processes, "--", *shell]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as perf:
        if not perf.stdout.readline():
            sys.exit(f"perf cannot count system calls: run this as root\n{perf.stderr.read()}")

        before = sleeps(nodes)
        writes = cluster.measure(SECONDS).count
        slept = sum(count - before.get(thread, 0) for thread, count in sleeps(nodes).items())
        calls = int(re.search(r"^(\d+),", perf.communicate()[1], re.M)[1])
    return {"sleeps": slept / writes, "system calls": calls / writes}


def main():
    with Cluster(REPLICA, build_checkout({REPLICA}), LONE_WRITE) as cluster:
        cluster.start()
        cluster.measure(SECONDS)  # warms up
        rounds = [count_round(cluster) for _ in range(ROUNDS)]

    for name in rounds[0]:
        print(f"{name:13}{statistics.median(counts[name] for counts in rounds):6.1f}")


if __name__ == "__main__":
    main()
