"""Studies measure something other than a steady load, such as memory or a pause. Each prints a report."""

import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from .build import CRATE, ROOT, TARGET, Build, check


@dataclass(frozen=True)
class Study:
    summary: str
    run: Callable[[], int]
    """Builds and runs the study, and returns its exit status."""


def _program(name: str) -> int:
    build = Build(ROOT, TARGET)
    check(build.add([name]))
    with tempfile.TemporaryDirectory(dir=TARGET) as directory:
        return subprocess.call([build.programs[name], directory])


def _server_table() -> int:
    check(Build(ROOT, TARGET).add_server("--example=locks"))
    return subprocess.call([ROOT / "target/release/examples/locks"])


def _counts() -> int:
    return subprocess.call([sys.executable, CRATE / "counts.py"])


def _pytest(test: str) -> int:
    """These studies use the hosts, slow links and slow disks of the end-to-end tests."""
    check(Build(ROOT, TARGET).add_server("-p=quorate-tokio", "--example=shard_drill"))
    options = ["--programs=target/release", "-m", "benchmark", "-k", test]
    return subprocess.call([sys.executable, "-m", "pytest", "fuzz/e2e", *options], cwd=ROOT)


STUDIES = {
    "guards": Study("a million held locks in the library", partial(_program, "guards")),
    "server-table": Study("a million held locks in the server", _server_table),
    "steady-sagas": Study("1,050 sagas a second for 12 minutes", partial(_program, "sagas")),
    "pauses": Study("the longest wait during snapshots of 500 MB", partial(_program, "pauses")),
    "new-field": Study(
        "the longest wait during an upgrade of a million rows", partial(_program, "new-field")
    ),
    "counts": Study("system calls and sleeps of a lone write; needs perf", _counts),
    "server-counts": Study("the same for the server; needs strace", partial(_pytest, "test_costs")),
    "distance": Study("elections with slow links or disks", partial(_pytest, "test_distance")),
    "busiest-host": Study("the work of the busiest host of shards", partial(_pytest, "busiest_host")),
}
