#!/usr/bin/env python3
"""Builds one service on quorate, on openraft and without a library, and measures them in turns.

Each has three processes on loopback that sync their logs to disk, and the load runs in the leader's process.
A case is put or get (linearizable), the operations in flight, and the bytes of a value. Figures are medians
of the rounds. The ratio is quorate's rate divided by openraft's, with its lowest and highest round. The
floor only sends, syncs and applies. Its rate is also given as a multiple of openraft's.
"""

import argparse
import contextlib
import json
import pathlib
import re
import select
import socket
import statistics
import subprocess
import sys
import tempfile

CRATE = pathlib.Path(__file__).resolve().parent
# The data are kept here too, since the system's temporary folder may be in memory.
TARGET = CRATE.parents[2] / "target/comparison"
LIBRARIES = ["quorate", "openraft"]
PROGRAMS = {"quorate": "on-quorate", "openraft": "on-openraft", "floor": "floor"}
CASES = "put:1:256 put:16:256 put:256:256 put:4096:256 put:64:16384 get:1:0 get:256:0".split()
TIMEOUT_SECONDS = 60


def build():
    subprocess.run(["cargo", "build", "--release", "--locked", "--target-dir", TARGET], cwd=CRATE, check=True)


def free_addresses():
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


@contextlib.contextmanager
def cluster(name):
    with tempfile.TemporaryDirectory(dir=TARGET) as data, contextlib.ExitStack() as stack:
        addresses, nodes = free_addresses(), []
        for node_id in "123":
            command = [TARGET / "release" / PROGRAMS[name], node_id, f"{data}/{node_id}", *addresses]
            node = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            stack.callback(stack.enter_context(node).kill)
            nodes.append(node)
        yield nodes


def ask(node, request, seconds=0):
    print(request, file=node.stdin, flush=True)
    is_readable = select.select([node.stdout], [], [], seconds + TIMEOUT_SECONDS)[0]
    if not (is_readable and (line := node.stdout.readline())):
        sys.exit(f"{node.args[0].name} did not answer '{request}': try again on an idle machine")
    return json.loads(line)


def measure(nodes, case, seconds):
    leaders = [node for node in nodes if ask(node, "is-leader")]
    if len(leaders) != 1:
        sys.exit(f"{nodes[0].args[0].name} is in an election: try again on an idle machine")
    return ask(leaders[0], f"{case.replace(':', ' ')} {seconds}", seconds)


def compare(clusters, case, seconds, count):
    rounds = [[measure(nodes, case, seconds) for nodes in clusters] for _ in range(count)]
    row = {
        "case": case,
        "ratios": [ours["rate"] / theirs["rate"] for ours, theirs, _ in rounds],
        "floor_ratios": [floor["rate"] / theirs["rate"] for _, theirs, floor in rounds],
    }
    for name, runs in zip(PROGRAMS, zip(*rounds)):
        row[name] = {figure: statistics.median(run[figure] for run in runs) for figure in runs[0]}
    return row


def table_line(row):
    sides = "".join("{rate:11,.0f}{p99_ms:7.2f}".format(**row[library]) for library in LIBRARIES)
    ratios = row["ratios"]
    ratio = f"{statistics.median(ratios):7.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    return f"{row['case']:13}{sides}{ratio}{statistics.median(row['floor_ratios']):7.2f}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=CASES, metavar="CASE", help="such as put:256:256")
    parser.add_argument("--seconds", type=int, default=2, help="length of a load (default: 2)")
    parser.add_argument("--rounds", type=int, default=5, help="loads for each case and library (default: 5)")
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    options = parser.parse_args()
    if not all(re.fullmatch(r"(put|get):[1-9]\d*:\d+", case) for case in options.cases):
        parser.error("write a case as put:IN_FLIGHT:BYTES or get:IN_FLIGHT:0")
    if min(options.seconds, options.rounds) < 1:
        parser.error("--seconds and --rounds are at least 1")

    build()
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(cluster(name)) for name in PROGRAMS]
        compare(clusters, "put:64:256", options.seconds, 1)  # warms up
        if options.output == "table":
            sides = "".join(f"{library + '/s':>11} p99 ms" for library in LIBRARIES)
            print(f"{'case':13}{sides}{'ratio':>7}{'floor':>22}")
        for case in options.cases:
            row = compare(clusters, case, options.seconds, options.rounds)
            print(table_line(row) if options.output == "table" else json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
