"""System calls, writes and switches of threads for each request, on three nodes together.

Needs `strace` and `redis-benchmark`.
"""

import pathlib
import re
import signal
import subprocess
import time

from cluster import HOST, TIMEOUT, Cluster

REQUESTS = 20_000
# The command, its clients, and the limit of system calls for each request.
CASES = [("set", 1, 60), ("set", 64, 12), ("get", 1, 30), ("get", 64, 6)]


def switches(cluster):
    files = (
        file
        for node in cluster.nodes
        for file in pathlib.Path(f"/proc/{node.process.pid}/task").glob("*/status")
    )
    return sum(
        int(count)
        for file in files
        for count in re.findall(r"^voluntary_ctxt_switches:\s*(\d+)", file.read_text(), re.M)
    )


def costs(claims, binary, directory):
    with Cluster(binary, directory) as cluster:
        cluster.leader()
        for command, clients, limit in CASES:
            count = REQUESTS if clients > 1 else REQUESTS // 10
            load = [
                "redis-benchmark",
                "-h",
                HOST,
                "-p",
                cluster.nodes[0].port,
                "-t",
                command,
                "-d",
                256,
                "-c",
                clients,
                "-n",
                count,
            ]

            def run():
                subprocess.run([*map(str, load)], check=True, capture_output=True, timeout=TIMEOUT)

            with claims.claim(
                f"a {command.upper()} of {clients} clients takes at most {limit} system calls"
            ) as note:
                before = switches(cluster)
                run()
                waits = switches(cluster) - before
                table, nodes = directory / "calls", [f"--attach={node.process.pid}" for node in cluster.nodes]
                with subprocess.Popen(["strace", "-fqc", "-U", "calls,name", "-o", table, *nodes]) as tracer:
                    try:
                        time.sleep(1)
                        run()
                    finally:
                        tracer.send_signal(signal.SIGINT)
                calls = {
                    name: int(number) / count
                    for number, name in re.findall(r"(\d+) (\w+)", table.read_text())
                }
                note(
                    f"{calls['total']:.1f} calls, {calls.get('pwrite64', 0):.2f} writes to"
                    f" files, {waits / count:.2f} waits of threads"
                )
                assert calls["total"] <= limit, calls
