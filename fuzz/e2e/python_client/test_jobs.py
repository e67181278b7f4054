"""Jobs with attempts that fail or hang.

The program of the test is this file, started with a directory.
"""

import functools
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest
from quorate_client import Job, run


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
        time.sleep(3600)
        return ["late"]
    return [str(part)]


@pytest.mark.smoke
def test_program_ends_although_an_attempt_hangs(cluster, tmp_path):
    environment = {"PYTHONPATH": os.pathsep.join(sys.path)}
    program = cluster.spawn(sys.executable, __file__, tmp_path, environment=environment)
    assert program.wait() == 0
    assert "[['0'], ['1'], ['2'], ['3']]" in program.output()


if __name__ == "__main__":
    job = Records((), sys.argv[1], 4)
    print(run(job, functools.partial(attempt, job.name), functools.partial(ProcessPoolExecutor, 2), 2))
