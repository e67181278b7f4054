"""Example: counts the words of files with map and reduce, while workers and quorate nodes die.

    pip install ./adapters/server/clients/python             # and `distributed` for --dask
    quorate dev
    python3 adapters/server/clients/python/examples/word_count.py 127.0.0.1:7411,127.0.0.1:7412 docs/*.md

Each file is a part of the first job: it sorts the words into as many files as there are reducers. Each
reducer is a part of the second job. Attempts may be killed, paused or repeated: each part counts once. The
result is compared with a plain count, and the exit status is 1 if it differs.
"""

import argparse
import functools
import json
import os
import re
import sys
import tempfile
import uuid
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path

from quorate_client import Job, run


def words(path: str) -> Counter[str]:
    return Counter(re.findall(r"\w+", Path(path).read_text(errors="replace").lower()))


def write(directory: str, counts: Counter[str]) -> str:
    """Writes a file that no other attempt writes. It is complete on the disk when this returns."""
    path = os.path.join(directory, f"{uuid.uuid4().hex}.json")
    with open(path, "x") as file:
        json.dump(counts, file)
        file.flush()
        os.fsync(file.fileno())
    return path


def map_words(directory: str, inputs: Sequence[str], reducers: int, part: int) -> list[str]:
    """Sorts the words of one input by reducer."""
    sorted_words = [Counter[str]() for _ in range(reducers)]
    for word, count in words(inputs[part]).items():
        # Python's `hash` differs between processes.
        sorted_words[zlib.crc32(word.encode()) % reducers][word] = count
    return [write(directory, counts) for counts in sorted_words]


def reduce_words(directory: str, mapped: Sequence[Sequence[str]], part: int) -> list[str]:
    """Adds up the words of one reducer."""
    return [write(directory, load(files[part] for files in mapped))]


def load(paths: Iterable[str]) -> Counter[str]:
    total = Counter[str]()
    for path in paths:
        total.update(json.loads(Path(path).read_text()))
    return total


def dask_executors(workers: int) -> Callable[[], Executor]:
    from distributed import Client, LocalCluster

    client = Client(LocalCluster(n_workers=workers, threads_per_worker=1, dashboard_address=None))
    return client.get_executor


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("nodes", help="HOST:PORT,HOST:PORT,...")
    parser.add_argument("files", nargs="+")
    parser.add_argument(
        "--name", default=uuid.uuid4().hex, help="name of the job, which continues if it exists"
    )
    parser.add_argument("--workers", type=int, default=os.cpu_count())
    parser.add_argument("--reducers", type=int, default=4)
    parser.add_argument("--dask", action="store_true", help="run on Dask instead of a pool of processes")
    arguments = parser.parse_args()
    nodes, workers = tuple(arguments.nodes.split(",")), arguments.workers
    executors = dask_executors(workers) if arguments.dask else functools.partial(ProcessPoolExecutor, workers)
    with tempfile.TemporaryDirectory() as directory:
        map_job = Job(nodes, f"{arguments.name}:map", len(arguments.files))
        map_part = functools.partial(map_words, directory, arguments.files, arguments.reducers)
        mapped = run(map_job, map_part, executors, workers)
        reduce_job = Job(nodes, f"{arguments.name}:reduce", arguments.reducers)
        reduced = run(reduce_job, functools.partial(reduce_words, directory, mapped), executors, workers)
        counted = load(path for files in reduced for path in files)
        written, used = len(os.listdir(directory)), sum(map(len, mapped + reduced))
    plain = sum(map(words, arguments.files), Counter[str]())
    print(
        f"{counted.total()} words, {len(counted)} different;"
        f" {used} files count, {written - used} others do not"
    )
    if counted != plain:
        print(f"a plain count finds {plain.total()} words, {len(plain)} different")
    return int(counted != plain)


if __name__ == "__main__":
    sys.exit(main())
