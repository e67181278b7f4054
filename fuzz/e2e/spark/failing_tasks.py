"""A driver that writes numbers with the example's data source, while attempts at its tasks fail.

Each line of the input is the JSON of one write: its mode, its options, and the fault of each partition. The
answer is a line with `written`, or with the error. Each row has the number of the attempt that wrote it.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from pyspark import TaskContext
from pyspark.sql import Row
from pyspark.sql.datasource import WriterCommitMessage
from pyspark.sql.types import StructType
from spark_output import Recorded, RecordedWriter, local_spark


@dataclass
class FailingWriter(RecordedWriter):
    faults: list[str]

    def write(self, iterator: Iterator[Row]) -> WriterCommitMessage:
        task = TaskContext.get()
        fault = self.faults[task.partitionId()]
        if fault == "always raises":
            raise OSError("this partition cannot be written")
        if task.attemptNumber() > 0:
            fault = "none"

        message = super().write(self.rows(iterator, task.attemptNumber(), fault))
        self.fail(fault, "after its record")
        return message

    def rows(self, iterator: Iterator[Row], attempt: int, fault: str) -> Iterator[Row]:
        for count, row in enumerate(iterator):
            # By then, a part of the file has left the buffer.
            if count == 1000:
                self.fail(fault, "in its file")
            yield Row(id=row.id, attempt=attempt)

    def fail(self, fault: str, moment: str) -> None:
        if fault == f"dies {moment}":
            os.kill(os.getpid(), signal.SIGKILL)
        if fault == f"raises {moment}":
            raise OSError("this attempt fails")
        if fault == f"waits {moment}":
            waiting = self.directory.with_name("waiting")
            waiting.touch()
            while waiting.exists():
                time.sleep(0.05)


class Failing(Recorded):
    def writer(self, schema: StructType, overwrite: bool) -> FailingWriter:
        writer = super().writer(schema, overwrite)
        return FailingWriter(**vars(writer), faults=self.options["faults"].split(","))


def main() -> None:
    with local_spark() as spark:
        spark.dataSource.register(Failing)
        for line in sys.stdin:
            write = json.loads(line)
            numbers = spark.range(write["rows"], numPartitions=len(write["faults"]))
            writer = numbers.write.format("Failing").option("faults", ",".join(write["faults"]))
            try:
                writer.mode(write["mode"]).save(str(Path("output").absolute()), **write["options"])
                print("written", flush=True)
            except Exception as error:
                print(repr(str(error)), flush=True)


if __name__ == "__main__":
    main()
