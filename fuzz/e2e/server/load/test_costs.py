"""System calls, writes and switches of threads for each request, on three nodes together."""

import re
import signal
from pathlib import Path

import pytest

from cluster import until


def switches(nodes):
    files = [file for node in nodes for file in Path(f"/proc/{node.process.pid}/task").glob("*/status")]
    return sum(int(re.search(r"\nvoluntary_ctxt_switches:\s*(\d+)", file.read_text())[1]) for file in files)


@pytest.mark.benchmark
@pytest.mark.parametrize(("clients", "requests"), [(1, 2000), (64, 20_000)])
@pytest.mark.parametrize("command", ["set", "get"])
def test_costs(healthy, record_property, command, clients, requests):
    nodes = healthy.nodes
    load = ["redis-benchmark", "-p", nodes[0].port, "-t", command, "-d", 256, "-c", clients, "-n", requests]
    before = switches(nodes)
    healthy.run(*load)
    record_property("waits of threads", f"{(switches(nodes) - before) / requests:.2f}")

    tracer = healthy.spawn("strace", "-fc", "-U", "calls,name", *(f"-p{node.process.pid}" for node in nodes))
    until(lambda: tracer.output().count("attached with") == len(nodes))
    healthy.run(*load)
    tracer.send_signal(signal.SIGINT)

    calls = {name: int(count) for count, name in re.findall(r"(\d+) (\w+)", tracer.result()[1])}
    record_property("system calls", f"{calls['total'] / requests:.1f}")
    record_property("writes to files", f"{calls.get('pwrite64', 0) / requests:.2f}")
