"""Example: a data source for Spark, with which each partition of the output counts once.

    pip install ./adapters/server/clients/python pyspark pyarrow       # Spark needs Java 17 or later
    quorate dev
    python3 adapters/server/clients/python/examples/spark_output.py 127.0.0.1:7411 counts README.md

Each attempt at a task writes a file of its own, and records it in quorate. The first record of a partition
wins. The driver then lists the recorded files in `_SUCCESS`, and readers open no others. The program counts
words with a local Spark. docs/protocols/reference/map-reduce.md says what the data source assumes.
"""

import argparse
import json
import os
import uuid
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from pyspark import TaskContext
from pyspark.sql import Row, SparkSession, functions
from pyspark.sql.datasource import DataSource, DataSourceWriter, WriterCommitMessage
from pyspark.sql.types import StructType

from quorate_client import Job

MANIFEST = "_SUCCESS"
# The limit of a `Job`. Tasks use it, because only the driver learns the number of partitions.
MAX_PARTS = 4096


@dataclass
class RecordedWriter(DataSourceWriter):
    """One write of a data frame. Spark sends a copy of this object to each attempt."""

    directory: Path
    nodes: tuple[str, ...]
    job_name: str

    def write(self, iterator: Iterator[Row]) -> WriterCommitMessage:
        """Runs in each attempt. One that dies before its record leaves a file that nobody reads."""
        task = TaskContext.get()
        assert task is not None, "Spark calls this in a task"
        lines = (json.dumps(row.asDict(recursive=True)) for row in iterator)
        file = write_new_file(self.directory, lines)
        Job(self.nodes, self.job_name, MAX_PARTS).commit(task.partitionId(), [file.name])
        return WriterCommitMessage()

    def commit(self, messages: Sequence[WriterCommitMessage | None]) -> None:
        """Runs on the driver. Spark has one message for each partition, perhaps from an attempt that lost."""
        parts = Job(self.nodes, self.job_name, len(messages)).publish()
        if parts is None:
            raise RuntimeError(f"a record of the job {self.job_name} was deleted: write the data again")

        manifest = write_new_file(self.directory, (name for names in parts for name in names))
        manifest.replace(self.directory / MANIFEST)
        sync_directory(self.directory)


class Recorded(DataSource):
    """The format `Recorded`, which writes lines of JSON. Its option `nodes` is `HOST:PORT,...`."""

    def writer(self, schema: StructType, overwrite: bool) -> RecordedWriter:
        if not overwrite:
            raise ValueError('each write replaces the output of the previous one: use mode("overwrite")')
        if "path" not in self.options or "nodes" not in self.options:
            raise ValueError('name a directory and the cluster: use save(DIRECTORY, nodes="HOST:PORT,...")')

        directory = Path(self.options["path"]).absolute()
        directory.mkdir(exist_ok=True)
        sync_directory(directory.parent)
        return RecordedWriter(directory, tuple(self.options["nodes"].split(",")), uuid.uuid4().hex)


def published_files(directory: Path) -> list[str]:
    """The paths that a reader may open. Any other file is from another attempt, or from another write."""
    return [str(directory / name) for name in (directory / MANIFEST).read_text().splitlines()]


def write_new_file(directory: Path, lines: Iterable[str]) -> Path:
    """Writes a file under a unique name. The file and its name are durable when this returns."""
    path = directory / f"{uuid.uuid4().hex}.json"
    with path.open("x") as file:
        file.writelines(f"{line}\n" for line in lines)
        file.flush()
        os.fsync(file.fileno())
    sync_directory(directory)
    return path


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def local_spark() -> SparkSession:
    """A Spark that listens only on loopback, runs two tasks at once, and gives each task four attempts."""
    os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
    return SparkSession.Builder().master("local[2,4]").config("spark.ui.enabled", False).getOrCreate()


def main() -> None:
    parser = argparse.ArgumentParser(description="Counts words with Spark, and commits them with quorate.")
    parser.add_argument("nodes", help="HOST:PORT,HOST:PORT,...")
    parser.add_argument("output", type=Path, help="directory for the counts")
    parser.add_argument("files", nargs="+")
    arguments = parser.parse_args()

    with local_spark() as spark:
        spark.dataSource.register(Recorded)
        words_of_line = functions.regexp_extract_all(functions.lower("value"), functions.lit(r"(\w+)"))
        words = spark.read.text(arguments.files).select(functions.explode(words_of_line).alias("word"))
        # A hash of the word chooses the partition, so all attempts at a partition get the same rows.
        counts = words.repartition(4, "word").groupBy("word").count()
        counts.write.format("Recorded").mode("overwrite").save(str(arguments.output), nodes=arguments.nodes)

        published = spark.read.json(published_files(arguments.output), counts.schema)
        for word, count in published.orderBy(functions.desc("count"), "word").head(10):
            print(count, word)


if __name__ == "__main__":
    main()
