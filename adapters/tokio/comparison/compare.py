#!/usr/bin/env python3
"""Measures each feature of quorate, beside openraft, etcd or plain PostgreSQL, and prints tables in Markdown.

Each case gets new clusters of three processes on loopback, which sync their logs to disk and take turns under
load. Figures are medians of the rounds. docs/comparison.md explains the cases and the columns. Needs Linux.

A NAME is a group, a study, or FEATURE[:CALLERS[:BYTES]], as in `lock`, `lock:1` or `write:256:256`.
"""

import argparse
import importlib.util
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from benchmark import cases, picture, postgres, tables
from benchmark.build import build_baseline, build_checkout, resolve
from benchmark.cases import GROUPS, Case, Nodes, System
from benchmark.measure import Plan, Role, Row, systems_of
from benchmark.studies import STUDIES

MAX_SECONDS = 600


def names() -> str:
    groups = [f"  {name:15}{', '.join(each.name for each in features)}" for name, features in GROUPS.items()]
    studies = [f"  {name:15}{study.summary}" for name, study in STUDIES.items()]
    return "\n".join(["groups, and their features:", *groups, "", "studies:", *studies])


def command_line() -> argparse.ArgumentParser:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, epilog=names(), formatter_class=formatter)
    parser.add_argument("names", nargs="*", metavar="NAME", default=list(GROUPS), help="default: all groups")
    parser.add_argument("--seconds", type=float, default=1, help="length of a load (default: 1)")
    parser.add_argument("--rounds", type=int, default=3, help="loads for each case and system (default: 3)")
    parser.add_argument("--baseline", metavar="COMMIT", help="measure the library and server of a commit too")
    parser.add_argument("--no-peers", action="store_true", help="leave out openraft, etcd and plain SQL")
    parser.add_argument("--build-only", action="store_true", help="build the programs of the cases, and stop")
    parser.add_argument("--picture", type=Path, metavar="FILE", help="draw the feature `write` as SVG or PNG")
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    return parser


def check_options(options: argparse.Namespace, selected: list[Case]) -> None:
    if options.rounds < 1 or not 0 < options.seconds <= MAX_SECONDS:
        raise ValueError(f"--rounds is at least 1, and --seconds is above 0 and at most {MAX_SECONDS}")
    if not options.picture:
        return

    if options.no_peers or sum(map(picture.is_on_curve, selected)) < 2:
        raise ValueError("the picture needs two or more cases write:CALLERS:256, with their peers")
    if options.picture.suffix not in (".svg", ".png") or not options.picture.parent.is_dir():
        raise ValueError("give --picture a name that ends in .svg or .png, in a folder that exists")
    if not importlib.util.find_spec("matplotlib"):
        raise ValueError("the picture needs matplotlib: run `pip install matplotlib`")


def has_protoc() -> bool:
    """The client of etcd needs the standard definitions too, which Debian has in another package."""
    command = ["protoc", "--descriptor_set_out=/dev/null", "google/protobuf/descriptor.proto"]
    return bool(shutil.which("protoc")) and subprocess.call(command, stderr=subprocess.DEVNULL) == 0


def check_installed(systems: set[System]) -> None:
    """Names all that is missing at once, before a build of several minutes."""
    has_etcd = any(system.nodes == Nodes.ETCD for system in systems)
    has_server = any(system.nodes == Nodes.SERVER for system in systems)
    has_databases = any(system.has_databases for system in systems)

    missing = []
    if has_etcd and not shutil.which("etcd"):
        missing.append(("etcd", "etcd-server", "etcd"))
    if (has_etcd or has_server) and not has_protoc():
        missing.append(("protoc", "protobuf-compiler libprotobuf-dev", "libprotobuf"))
    if has_databases and not postgres.find_programs():
        missing.append(("PostgreSQL", "postgresql", "postgresql"))

    if missing:
        programs, debian, conda = zip(*missing, strict=True)
        sys.exit(
            f"these cases need {' and '.join(programs)}: run `apt install {' '.join(debian)}`, or install "
            f"`{' '.join(conda)}` from conda-forge on the PATH, or name other cases (see --help)"
        )


def prepare(options: argparse.Namespace, selected: list[Case]) -> Plan:
    has_peers = not options.no_peers
    systems = {system for case in selected for system in systems_of(case, has_peers).values()}
    check_installed(systems)
    commit = resolve(options.baseline) if options.baseline else None

    checkout = build_checkout(systems)
    baseline = build_baseline(commit, {case.feature.ours for case in selected}, checkout) if commit else None
    return Plan(checkout, baseline, has_peers, options.seconds, options.rounds)


def print_tables(plan: Plan, selected: list[Case]) -> list[Row]:
    rows: list[Row] = []
    for group in dict.fromkeys(map(cases.group_of, selected)):
        members = [case for case in selected if cases.group_of(case) == group]
        table = tables.Table(members, plan)
        print(table.heading(), flush=True)
        for case in members:
            rows.append(plan.measure(case))
            print(table.line(rows[-1]), flush=True)

        notes = list(tables.notes(rows[-len(members) :]))
        print("\n".join(["", *notes, ""]) if notes else "", flush=True)
    return rows


def print_json(plan: Plan, selected: list[Case]) -> list[Row]:
    rows = []
    for case in selected:
        rows.append(plan.measure(case))
        print(tables.as_json(rows[-1]), flush=True)
    return rows


def main() -> int:
    parser = command_line()
    options = parser.parse_intermixed_args()
    studies = [STUDIES[name] for name in options.names if name in STUDIES]
    try:
        selected = [case for name in options.names if name not in STUDIES for case in cases.parse(name)]
        check_options(options, selected)
    except ValueError as error:
        parser.error(str(error))

    plan = prepare(options, selected)
    if options.build_only:
        return 0

    rows = (print_tables if options.output == "table" else print_json)(plan, selected)
    if options.picture:
        picture.draw(rows, options.picture)
    statuses = [study.run() for study in studies]

    # That an older commit fails is a result.
    failures = [side.failure for row in rows for role, side in row.sides.items() if role != Role.BASELINE]
    return int(any(failures) or any(statuses))


if __name__ == "__main__":
    # An exit stops the clusters and deletes their data, which the default action would not do.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
