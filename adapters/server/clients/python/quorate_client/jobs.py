"""Counts each part of a distributed job once, however many attempts run.

An attempt writes its files under names that no other attempt uses. When they are complete, it records the
names in quorate. The first record of a part wins, and readers use the recorded files only. So attempts can be
repeated, run side by side, and finish late. docs/protocols/reference/map-reduce.md explains why this is safe,
and where other ways are not.
"""

import json
import statistics
import time
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Executor, Future, wait
from dataclasses import dataclass

from quorate_client.nodes import ask


@dataclass(frozen=True)
class Job:
    """A job with numbered parts. Its name must be new: records of an earlier job with this name would count.

    `nodes` are the client addresses of the cluster. A command fails if none of them answers within `timeout`
    seconds.
    """

    nodes: tuple[str, ...]
    name: str
    parts: int
    timeout: float = 60

    def commit(self, part: int, files: Sequence[str]) -> bool:
        """Records the complete files of an attempt.

        Returns False if another attempt was first: its files count.
        """
        if not 0 <= part < self.parts:
            raise ValueError(f"job {self.name} has the parts 0 to {self.parts - 1}, not {part}")
        mine = json.dumps(list(files)).encode()
        # If the reply to the first try is lost, the second one finds its record.
        first = ask(self.nodes, lambda node: node.set(self._key(part), mine, nx=True, get=True), self.timeout)
        return first in (None, mine)

    def missing(self) -> list[int]:
        """The parts without a record."""
        return [part for part, record in enumerate(self._records()) if record is None]

    def publish(self) -> list[list[str]] | None:
        """The files of each part; None while parts are missing. The result never changes."""
        records = self._records()
        return None if None in records else [json.loads(record) for record in records if record]

    def _key(self, part: int) -> str:
        # The braces put all records into one slot, so that a client in cluster mode reads them at once.
        return f"{{{self.name}}}:{part}"

    def _records(self) -> list[bytes | str | None]:
        return ask(self.nodes, lambda node: node.mget(map(self._key, range(self.parts))), self.timeout)


def run(
    job: Job,
    attempt: Callable[[int], Sequence[str]],
    executors: Callable[[], Executor],
    workers: int,
    tries: int = 4,
) -> list[list[str]]:
    """Runs `attempt(part)` until each part has a record, and returns the files that count.

    `attempt` writes files and returns their names; at most `workers` run at once. `executors` creates an
    executor, and another one when that breaks because a worker died. Once three quarters of the parts are
    done, a part gets a backup attempt if its last one has taken 1.5 times the median. A part fails after
    `tries` attempts. At the end, late attempts are killed if they run in a `ProcessPoolExecutor`.
    """
    executor, started, seconds = executors(), Counter[int](), list[float]()
    running: dict[Future[float], tuple[int, float]] = {}
    failure: BaseException | None = None
    try:
        while missing := job.missing():
            for part in missing:
                ages = [time.monotonic() - since for other, since in running.values() if other == part]
                if not ages and started[part] == tries:
                    raise RuntimeError(f"part {part} of job {job.name} failed {tries} times") from failure
                is_late = (
                    len(missing) <= job.parts / 4
                    and seconds
                    and min(ages, default=0) > 1.5 * statistics.median(seconds)
                )
                if len(running) < workers and started[part] < tries and (is_late or not ages):
                    try:
                        future = executor.submit(_attempt, job, attempt, part, uuid.uuid4().hex)
                    except BrokenExecutor:
                        executor = executors()
                        future = executor.submit(_attempt, job, attempt, part, uuid.uuid4().hex)
                    running[future] = part, time.monotonic()
                    started[part] += 1
            for future in wait(running, timeout=0.2, return_when=FIRST_COMPLETED).done:
                del running[future]
                if error := future.exception():
                    failure = error
                else:
                    seconds.append(future.result())
    finally:
        for future in running:
            future.cancel()
        # The program would wait for late attempts at its end. Python has a public function for this from 3.14
        # on.
        processes = list((getattr(executor, "_processes", None) or {}).values())
        executor.shutdown(wait=False)
        for process in processes:
            process.kill()
    files = job.publish()
    assert files is not None, "a record was deleted"
    return files


def _attempt(job: Job, attempt: Callable[[int], Sequence[str]], part: int, _unique: str) -> float:
    """Runs in a worker.

    Returns the duration. Without `_unique`, Dask would take all attempts at a part for one task.
    """
    start = time.monotonic()
    job.commit(part, attempt(part))
    return time.monotonic() - start
