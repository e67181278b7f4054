"""The end of a program whose job has an attempt that hangs. The program is this file, started with a directory."""

import functools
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
    """The first attempt at part 3 hangs."""
    started = Path(directory, "started")
    if part == 3 and not started.exists():
        started.touch()
        time.sleep(30)
    return [str(part)]


class JobTest(unittest.TestCase):
    def test_program_ends_although_an_attempt_hangs(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            program = subprocess.run([sys.executable, __file__, directory], stdout=subprocess.PIPE, timeout=15)
        self.assertEqual((program.returncode, program.stdout), (0, b"[['0'], ['1'], ['2'], ['3']]\n"))


if __name__ == "__main__":
    name = sys.argv[1]
    print(run(Records((), name, 4), functools.partial(attempt, name), functools.partial(ProcessPoolExecutor, 2), 2))
