#!/usr/bin/env python3
"""Builds one service on quorate, on openraft and without a library, and measures them in turns.

Each has three processes on loopback that sync their logs to disk, and the load runs in the leader's process.
Each case gets new clusters, in which both libraries take a snapshot after the same number of commands.

A case is put or get (linearizable), the operations in flight, and the bytes of a value, as in put:256:256.
It may end with:
  :far     all messages between nodes are delayed by 1 ms, and quorate alone uses TLS
  :client  the load on quorate comes from a Client in a fourth process; the others have no client

Figures are medians of the rounds. The ratio is quorate's rate divided by openraft's, with its lowest and
highest round. The floor only sends, syncs and applies. Its rate is also given as a multiple of openraft's.

Two or more cases of the form put:IN_FLIGHT:256 also give a picture, which needs matplotlib.
"""

import argparse
import contextlib
import glob
import importlib.util
import json
import pathlib
import re
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import typing

CRATE = pathlib.Path(__file__).resolve().parent
# The data are kept here too, since the system's temporary folder may be in memory.
TARGET = CRATE.parents[2] / "target/comparison"
LIBRARIES = ["quorate", "openraft"]
PROGRAMS = {"quorate": "on-quorate", "openraft": "on-openraft", "floor": "floor"}
CASES = [
    *(f"put:{in_flight}:256" for in_flight in [1, 16, 64, 256, 1024, 4096]),
    *["put:64:16384", "get:1:0", "get:256:0", "put:1:256:far", "put:256:256:far", "put:256:256:client"],
]
FIGURES = ["rate", "p50_ms", "p99_ms"]
TIMEOUT_SECONDS = 60
# By default, a `Replica` takes a snapshot when its log reaches one of these.
SNAPSHOT_COMMANDS = 131_072
SNAPSHOT_BYTES = 256 << 20


class Case(typing.NamedTuple):
    operation: str
    in_flight: int
    value_bytes: int
    setting: str = ""

    @classmethod
    def parse(cls, text):
        if not (match := re.fullmatch(r"(put|get):([1-9]\d*):(\d+)(?::(far|client))?", text)):
            raise argparse.ArgumentTypeError("write put:IN_FLIGHT:BYTES or get:IN_FLIGHT:0; see --help")

        case = cls(match[1], int(match[2]), int(match[3]), match[4] or "")
        if case.value_bytes > 1_000_000 or case.in_flight > 4096:
            raise argparse.ArgumentTypeError("use at most 4096 in flight, and values of 1000000 bytes")
        return case

    def __str__(self):
        return ":".join(map(str, self)).removesuffix(":")


def build():
    if subprocess.call(["cargo", "build", "--release", "--locked", "--target-dir", TARGET], cwd=CRATE):
        sys.exit("the programs cannot be built: see cargo's messages above")


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


class Cluster(contextlib.ExitStack):
    """The processes of one program for one case."""

    def start(self, name, case):
        data = self.enter_context(tempfile.TemporaryDirectory(dir=TARGET))
        free = free_addresses(6)
        listening = free[:3]
        addresses = free[3:] if case.setting == "far" else listening
        snapshot_commands = min(SNAPSHOT_COMMANDS, SNAPSHOT_BYTES // max(case.value_bytes, 1))
        shared = [f"--snapshot-commands={snapshot_commands}", *addresses]

        if case.setting == "far":
            for address, target in zip(addresses, listening):
                self.run("relay", address, target)
            certificates = self.run("certify", f"{data}/authority").stdout.read().strip()
            shared.append(f"--tls={certificates}")

        def run_node(node_id, listen):
            own = [f"--id={node_id}", f"--directory={data}/{node_id}", f"--listen={listen}"]
            return self.run(PROGRAMS[name], *own, *shared)

        self.nodes = [run_node(node_id, listen) for node_id, listen in enumerate(listening, 1)]
        self.client = run_node(0, "") if (name, case.setting) == ("quorate", "client") else None

        self.commands = 0
        self.snapshots = set()
        has_ended = threading.Event()
        threading.Thread(target=self.watch_snapshots, args=[f"{data}/1", has_ended]).start()
        self.callback(has_ended.set)
        return self

    def watch_snapshots(self, directory, has_ended):
        while not has_ended.wait(0.1):
            self.snapshots.update(glob.glob("*.snapshot", root_dir=directory))

    def run(self, program, *arguments):
        command = [TARGET / "release" / program, *arguments]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.callback(self.enter_context(process).kill)
        return process

    def measure(self, case, seconds, is_in_leader=False):
        leaders = [node for node in self.nodes if ask(node, "is-leader")]
        if len(leaders) != 1:
            sys.exit(f"{self.nodes[0].args[0].name} is in an election: try again on an idle host")
        request = f"{case.operation} {case.in_flight} {case.value_bytes} {seconds}"
        figures = ask(leaders[0] if is_in_leader or not self.client else self.client, request, seconds)
        self.commands += figures["count"] if case.operation == "put" else 0
        return figures


def ask(process, request, seconds=0):
    print(request, file=process.stdin, flush=True)
    is_readable = select.select([process.stdout], [], [], seconds + TIMEOUT_SECONDS)[0]
    if not (is_readable and (line := process.stdout.readline())):
        sys.exit(f"{process.args[0].name} did not answer '{request}': try again on an idle host")
    return json.loads(line)


def compare(case, seconds, count):
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(Cluster()).start(name, case) for name in PROGRAMS]
        for cluster in clusters:
            cluster.measure(Case("put", 64, case.value_bytes or 256), 1)  # warms up

        rounds, shares = [], []
        for number in range(count):
            # A cluster may still write after its load, so no other one always follows it.
            order = clusters[::-1] if number % 2 else clusters
            runs = {cluster: cluster.measure(case, seconds) for cluster in order}
            rounds.append([runs[cluster] for cluster in clusters])
            if case.setting == "client":
                in_leader = clusters[0].measure(case, seconds, is_in_leader=True)
                shares.append(runs[clusters[0]]["rate"] / in_leader["rate"])

    row = {
        "case": str(case),
        "ratios": [ours["rate"] / theirs["rate"] for ours, theirs, _ in rounds],
        "floor_ratios": [floor["rate"] / theirs["rate"] for _, theirs, floor in rounds],
        "client_shares": shares,
    }
    for name, cluster, runs in zip(PROGRAMS, clusters, zip(*rounds)):
        row[name] = {figure: statistics.median(run[figure] for run in runs) for figure in FIGURES}
        row[name] |= {"commands": cluster.commands, "snapshots": len(cluster.snapshots)}
    return row


def table_line(row):
    sides = "".join("{rate:11,.0f}{p99_ms:7.2f}".format(**row[library]) for library in LIBRARIES)
    ratios = row["ratios"]
    ratio = f"{statistics.median(ratios):6.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
    return f"{row['case']:18}{sides}{ratio}{statistics.median(row['floor_ratios']):7.2f}"


def print_notes(rows):
    """Prints the share of each client, and how often the libraries have taken snapshots."""
    print()
    for case, row in rows.items():
        if shares := row["client_shares"]:
            print(f"{case} has {statistics.median(shares):.0%} of quorate's rate within its leader")

    for value_bytes in sorted({case.value_bytes for case in rows if case.operation == "put"}):
        for library in LIBRARIES:
            sides = [row[library] for case, row in rows.items() if case.value_bytes == value_bytes]
            snapshots, commands = (sum(side[name] for side in sides) for name in ["snapshots", "commands"])
            print(f"{library} took {snapshots} snapshots in {commands:,} puts of {value_bytes:,} bytes")


def draw(rows, path):
    """Draws the latency over the throughput. `rows` maps the puts in flight to a row."""
    import matplotlib.pyplot as plot

    plot.rcParams["svg.fonttype"] = "none"
    figure, axes = plot.subplots(figsize=(7, 4), layout="constrained")
    for library, color in zip(LIBRARIES, ["tab:blue", "tab:orange"]):
        runs = [row[library] for row in rows.values()]
        rates = [run["rate"] for run in runs]
        for percentile, style in [("p99", "o-"), ("p50", ".:")]:
            latencies = [run[f"{percentile}_ms"] for run in runs]
            axes.loglog(rates, latencies, style, color=color, label=f"{library}, {percentile}")
        for in_flight, run in zip(rows, runs):
            point = run["rate"], run["p99_ms"]
            axes.annotate(in_flight, point, (-4, 5), textcoords="offset points", ha="right", color=color)

    axes.set(title="Writes of 256 bytes, with the number in flight")
    axes.set(xlabel="throughput (writes a second)", ylabel="latency (ms)")
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.yaxis.set_major_formatter("{x:g}")
    axes.margins(0.1)
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(path, metadata={"Creator": None, "Date": None} if path.suffix == ".svg" else None)
    print(f"drew {path}", file=sys.stderr)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cases", nargs="*", type=Case.parse, metavar="CASE", help="default: twelve cases")
    parser.add_argument("--seconds", type=int, default=2, help="length of a load (default: 2)")
    parser.add_argument("--rounds", type=int, default=5, help="loads for each case and library (default: 5)")
    parser.add_argument(
        "--picture", type=pathlib.Path, default=TARGET / "latency.svg", metavar="FILE", help="SVG or PNG"
    )
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    options = parser.parse_args()
    if min(options.seconds, options.rounds) < 1:
        parser.error("--seconds and --rounds are at least 1")

    cases = options.cases or [Case.parse(case) for case in CASES]
    curve = sorted({case for case in cases if case == Case("put", case.in_flight, 256)})
    has_picture = len(curve) > 1
    if has_picture and not importlib.util.find_spec("matplotlib"):
        parser.error("the picture needs matplotlib: run `pip install matplotlib`")

    build()
    if options.output == "table":
        sides = "".join(f"{library + '/s':>11} p99 ms" for library in LIBRARIES)
        print(f"{'case':18}{sides}{'ratio':>6}{'floor':>19}")
    rows = {}
    for case in cases:
        rows[case] = compare(case, options.seconds, options.rounds)
        print(table_line(rows[case]) if options.output == "table" else json.dumps(rows[case]), flush=True)

    if options.output == "table":
        print_notes(rows)
    if has_picture:
        draw({case.in_flight: rows[case] for case in curve}, options.picture)


if __name__ == "__main__":
    main()
