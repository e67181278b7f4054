"""The example `spark_output.py` on a real Spark, while attempts at its tasks and the leader die."""

import json
import os
import re
import sys
from collections import Counter
from pathlib import Path

import pytest

from cluster import ROOT, require, until

pytestmark = pytest.mark.spark

CLIENT = ROOT / "adapters/server/clients/python"
ROWS_PER_PART = 2000
# Spark takes long to start on a busy machine.
TIMEOUT = 600


@pytest.fixture
def nodes(cluster, monkeypatch, tmp_path):
    """The addresses of three servers, as an argument."""
    require("java")
    monkeypatch.setenv("PYTHONPATH", f"{CLIENT}{os.pathsep}{CLIENT / 'examples'}", prepend=os.pathsep)
    monkeypatch.setenv("PYSPARK_PYTHON", sys.executable)
    monkeypatch.setenv("SPARK_LOCAL_DIRS", str(tmp_path))
    cluster.serve()
    return ",".join(cluster.addresses)


@pytest.fixture
def driver(cluster, nodes, tmp_path):
    with open(tmp_path / "spark.log", "wb") as log:
        return cluster.spawn(sys.executable, Path(__file__).with_name("failing_tasks.py"), stderr=log)


def begin_write(driver, faults, mode="overwrite", **options):
    write = {"rows": ROWS_PER_PART * len(faults), "faults": faults, "mode": mode, "options": options}
    driver.stdin.write(f"{json.dumps(write)}\n".encode())


def write(driver, faults, **options):
    begin_write(driver, faults, **options)
    return driver.line(TIMEOUT)


def published(directory):
    """The rows of each file that the manifest lists."""
    files = [directory / name for name in (directory / "_SUCCESS").read_text().splitlines()]
    return [[json.loads(line) for line in file.read_text().splitlines()] for file in files]


def test_each_partition_counts_once_while_tasks_and_the_leader_die(cluster, nodes, driver, tmp_path):
    winning_attempts = {
        "none": 0,
        "dies in its file": 1,
        "raises in its file": 1,
        "waits in its file": 0,
        # Spark counts the second attempt in these two cases, and quorate the first.
        "dies after its record": 0,
        "raises after its record": 0,
    }
    begin_write(driver, list(winning_attempts), nodes=nodes)
    until((tmp_path / "waiting").exists, TIMEOUT)
    cluster.leader().kill()
    (tmp_path / "waiting").unlink()
    assert driver.line(TIMEOUT) == "written"

    parts = published(tmp_path / "output")
    assert [row["id"] for rows in parts for row in rows] == list(range(6 * ROWS_PER_PART))
    assert [rows[0]["attempt"] for rows in parts] == list(winning_attempts.values())
    # Each of the four failures has left one more file.
    assert len(list(tmp_path.glob("output/*.json"))) == 6 + 4


def test_only_a_complete_write_replaces_the_output(nodes, driver, tmp_path):
    assert write(driver, ["none"], nodes=nodes) == "written"
    first = published(tmp_path / "output")

    assert "this partition cannot be written" in write(driver, ["none", "always raises"], nodes=nodes)
    assert 'use mode("overwrite")' in write(driver, ["none"], mode="append", nodes=nodes)
    assert "name a directory and the cluster" in write(driver, ["none"])
    assert published(tmp_path / "output") == first

    assert write(driver, ["none", "none"], nodes=nodes) == "written"
    assert list(map(len, published(tmp_path / "output"))) == [ROWS_PER_PART] * 2


def test_example_agrees_with_a_plain_count(cluster, nodes, tmp_path):
    text = ROOT / "README.md"
    example = CLIENT / "examples/spark_output.py"
    printed = cluster.run(sys.executable, example, nodes, "counts", text, timeout=TIMEOUT).stdout

    plain = Counter(re.findall(r"\w+", text.read_text().lower(), re.ASCII))
    counted = [(row["word"], row["count"]) for rows in published(tmp_path / "counts") for row in rows]
    assert sorted(counted) == sorted(plain.items())
    assert printed.split()[0] == str(max(plain.values()))
