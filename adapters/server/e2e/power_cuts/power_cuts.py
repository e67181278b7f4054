#!/usr/bin/env python3
"""Cuts the power of clusters on real file systems, and looks for lost writes.

    cargo build -p quorate-server -p quorate-tokio --bins --examples
    sudo adapters/server/e2e/power_cuts/power_cuts.py target/debug

Needs Linux, root, loop devices, mkfs.ext4, mkfs.xfs, cc, Python 3.11 and
redis-py. It shuts down only file systems that it has made, in image files in
$TMPDIR. These take up to 1 GB for each job.

Exit status: 0 if all has passed or was skipped, 1 after a failure, 2 if the
command line is wrong, 130 after Ctrl-C.
"""

import argparse
import concurrent.futures
import ctypes
import itertools
import json
import os
import pathlib
import random
import signal
import sys
import tempfile
import textwrap

HERE = pathlib.Path(__file__).resolve().parent
sys.path += [str(HERE.parents[2] / adapter / "e2e") for adapter in ("tokio", "server")]

try:
    from machines import FILE_SYSTEMS, INTERRUPTED, Disk, execute
    from programs import PROGRAMS, Lost
    from scenario import PHASES, Scenario
except ModuleNotFoundError as error:
    sys.exit(f"{error}: install it with pip, or run `.ci/deep power-cuts`")

CLONE_NEWNS = 0x20000
BINARIES = ["quorate", "examples/sqlite", "examples/scheduler", "examples/transfers"]
MAX_FAILURES = 10


def find_obstacles(directory):
    """Returns each file system that cannot be cut here, with the reason."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return dict.fromkeys(FILE_SYSTEMS, "they need root on Linux")
    # No other program sees the mounts of this namespace, and they end with its last process.
    if ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
        return dict.fromkeys(FILE_SYSTEMS, "they need the right to mount (CAP_SYS_ADMIN)")
    obstacles = {}
    for file_system in FILE_SYSTEMS:
        try:
            execute("mount", "--make-rprivate", "/")
            Disk(directory / file_system, file_system).unmount()
        except OSError as error:
            obstacles[file_system] = str(error)
    return obstacles


def run_scenario(scenario, has_syncs):
    error = scenario.run(Scenario.with_syncs if has_syncs else Scenario.without_syncs)
    has_passed = error is None if has_syncs else isinstance(error, Lost) and not scenario.has_syncs
    return {
        "seed": scenario.seed,
        "program": scenario.name,
        "file_system": scenario.file_system,
        "story": scenario.story if has_syncs else "no syncs",
        "has_syncs": has_syncs,
        "is_direct": scenario.is_direct,
        "has_passed": has_passed,
        "error": error and f"{type(error).__name__}: {error}",
        "writes": scenario.program.writes(),
        "cuts": scenario.cuts,
        "outputs": {} if has_passed else scenario.outputs,
    }


def run_scenarios(options, library, obstacles):
    """Runs each program on each file system without syncs, and then scenarios with syncs until they have made
    enough cuts."""

    def scenarios(seeds):
        made = (Scenario(options.target, library, seed) for seed in seeds)
        return (
            scenario
            for scenario in made
            if scenario.file_system not in obstacles and options.only in (None, scenario.name)
        )

    controls = list(scenarios(range(options.seed, options.seed + len(PROGRAMS) * len(FILE_SYSTEMS))))
    others, results, running, cuts, failures = scenarios(itertools.count(options.seed)), [], set(), 0, 0
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        while not INTERRUPTED.is_set():
            # Each running scenario is about to add a cut, at least.
            while (
                len(running) < options.jobs
                and failures < MAX_FAILURES
                and (controls or cuts + len(running) < options.cuts)
            ):
                scenario, has_syncs = (controls.pop(0), False) if controls else (next(others), True)
                running.add(pool.submit(run_scenario, scenario, has_syncs))
            if not running:
                break
            ended, running = concurrent.futures.wait(running, return_when="FIRST_COMPLETED")
            for result in [] if INTERRUPTED.is_set() else [future.result() for future in ended]:
                results.append(result)
                cuts, failures = (
                    cuts + result["has_syncs"] * len(result["cuts"]),
                    failures + (not result["has_passed"]),
                )
                print(*progress(result, f"{cuts} of {options.cuts} cuts"), sep="\n", file=sys.stderr)
    return results


def progress(result, count):
    title = "seed {seed}: {program} on {file_system}, {story}".format(**result)
    yield f"{'ok' if result['has_passed'] else 'FAILED':8}{title:50}{count:>22}"
    if result["error"] or not result["has_passed"]:
        yield textwrap.indent(textwrap.fill(result["error"] or "the check has not noticed that", 72), " " * 8)
    if not result["has_passed"]:
        yield from (
            "        cut of {nodes} in {phase}, before: {call}".format(**cut) for cut in result["cuts"]
        )
        yield from (f"        {node}: {line}" for node, lines in result["outputs"].items() for line in lines)
        yield "        try it again with --seed {seed} --only {program} --cuts 1".format(**result)


def table(results):
    columns = list(itertools.product(PROGRAMS, FILE_SYSTEMS))

    def row(title, count, has_syncs=True):
        chosen = [result for result in results if result["has_syncs"] == has_syncs]
        cells = [
            sum(count(one) for one in chosen if (one["program"], one["file_system"]) == column)
            for column in columns
        ]
        return f"{title:24}" + "".join(f"{cell:6}" for cell in cells) + f"{sum(cells):8}"

    cuts = lambda counts: lambda result: sum(bool(counts(cut)) for cut in result["cuts"])
    yield " " * 24 + "".join(f"{program:>12}" for program in PROGRAMS)
    yield " " * 24 + "".join(f"{file_system:>6}" for _, file_system in columns) + f"{'all':>8}"
    for phase in PHASES:
        yield row(phase, cuts(lambda cut: cut["phase"] == phase and cut["call"]))
    yield row("just after a phase", cuts(lambda cut: not cut["call"]))
    yield row("all cuts", cuts(lambda _: True))
    yield row("  of all nodes at once", cuts(lambda cut: cut["all"]))
    yield row("acknowledged writes", lambda result: result["writes"])
    yield row("failed scenarios", lambda result: not result["has_passed"])
    yield row("loss seen without syncs", lambda result: result["has_passed"], has_syncs=False)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("target", type=lambda path: pathlib.Path(path).resolve(), help="such as target/debug")
    parser.add_argument("--cuts", type=int, default=300, help="least number of cuts (default: 300)")
    parser.add_argument(
        "--seed", type=int, default=random.randrange(10**6), help="of the first scenario (default: random)"
    )
    parser.add_argument("--jobs", type=int, default=4, help="clusters at a time (default: 4)")
    parser.add_argument("--only", choices=PROGRAMS)
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    options = parser.parse_args()
    if not (1 <= options.cuts <= 10_000 and 1 <= options.jobs <= 32):
        parser.error("choose 1 to 10000 cuts, and 1 to 32 jobs")
    for binary in BINARIES:
        if not (options.target / binary).exists():
            parser.error(f"{options.target / binary} is missing: build it as --help shows")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: INTERRUPTED.set())

    with tempfile.TemporaryDirectory(prefix="power-cuts-") as directory:
        obstacles, library, results = find_obstacles(pathlib.Path(directory)), f"{directory}/gate.so", []
        for file_system, reason in obstacles.items():
            print(f"SKIPPED power cuts on {file_system}: {reason}", file=sys.stderr)
        if len(obstacles) < len(FILE_SYSTEMS):
            execute("cc", "-shared", "-fPIC", "-O", HERE / "gate.c", "-o", library, "-ldl")
            results = run_scenarios(options, library, obstacles)

    failed = sum(not result["has_passed"] for result in results)
    # The phases are known by the names of files, which may change.
    hit = {cut["phase"] for result in results for cut in result["cuts"] if cut["call"]}
    missed = set(PHASES) - hit if results and options.cuts >= 1000 and not options.only else set()
    for phase in sorted(missed):
        print(f"FAILED  no cut has hit '{phase}': check its patterns in scenario.py", file=sys.stderr)
    if options.output == "json":
        print(
            json.dumps(
                {
                    "passed": len(results) - failed,
                    "failed": failed,
                    "skipped": obstacles,
                    "scenarios": results,
                }
            )
        )
    else:
        print(
            *(table(results) if results else []), f"{len(results) - failed} passed, {failed} failed", sep="\n"
        )
    return 130 if INTERRUPTED.is_set() else 1 if failed or missed else 0


if __name__ == "__main__":
    sys.exit(main())
