"""Jobs with attempts that fail or hang.

The program of the first test is this file, started with a directory.
"""

import functools
import importlib.util
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from quorate import Job, run


class Records(Job):
    """A job with its records in files."""

    def commit(self, part: int, files: Sequence[str]) -> bool:
        Path(self.name, str(part)).write_text(files[0])
        return True

    def missing(self) -> list[int]:
        return [part for part in range(self.parts) if not Path(self.name, str(part)).exists()]

    def publish(self) -> list[list[str]]:
        return [[Path(self.name, str(part)).read_text()] for part in range(self.parts)]


def attempt(directory: str, part: int) -> list[str]:
    """The first attempt at part 1 fails, and the first at part 3 hangs."""
    started = Path(directory, f"started-{part}")
    is_first = not started.exists()
    started.touch()
    if is_first and part == 1:
        raise OSError("the first attempt fails")
    if is_first and part == 3:
        time.sleep(60)
        return ["late"]
    return [str(part)]


class JobTest(unittest.TestCase):
    def test_program_ends_although_an_attempt_hangs(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            program = subprocess.run(
                [sys.executable, __file__, directory], stdout=subprocess.PIPE, timeout=15
            )
        self.assertEqual((program.returncode, program.stdout), (0, b"[['0'], ['1'], ['2'], ['3']]\n"))

    @unittest.skipUnless(importlib.util.find_spec("distributed"), "needs Dask: `.ci/deep` installs it")
    def test_dask_runs_retries_and_backups(self) -> None:
        from distributed import Client

        with (
            tempfile.TemporaryDirectory() as name,
            Client(n_workers=2, threads_per_worker=1, dashboard_address=None) as client,
        ):
            files = run(Records((), name, 4), functools.partial(attempt, name), client.get_executor, 2)
        self.assertEqual(files, [["0"], ["1"], ["2"], ["3"]])


if __name__ == "__main__":
    name = sys.argv[1]
    print(
        run(
            Records((), name, 4),
            functools.partial(attempt, name),
            functools.partial(ProcessPoolExecutor, 2),
            2,
        )
    )
