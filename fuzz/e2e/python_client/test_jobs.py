"""Jobs with attempts that fail or hang.

The program of the test is this file, started with a directory.
"""

import faulthandler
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
        # A record must not be seen before it is complete.
        draft = Path(self.name, f"draft-{os.getpid()}")
        draft.write_text(files[0])
        draft.rename(Path(self.name, str(part)))
        return True

    def missing(self) -> list[int]:
        return [part for part in range(self.parts) if not Path(self.name, str(part)).exists()]

    def publish(self) -> list[list[str]]:
        return [[Path(self.name, str(part)).read_text()] for part in range(self.parts)]


def claim(marker: Path) -> bool:
    """True for one caller only, even if a backup attempt starts at the same moment."""
    try:
        marker.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def attempt(directory: str, part: int) -> list[str]:
    """The first attempt at part 1 fails, and the first at part 3 hangs."""
    is_first = claim(Path(directory, f"started-{part}"))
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
    # If the program hangs, its log shows where.
    faulthandler.dump_traceback_later(60)

    job = Records((), sys.argv[1], 4)
    print(run(job, functools.partial(attempt, job.name), functools.partial(ProcessPoolExecutor, 2), 2))
