"""Claims about nodes that are far apart or have slow disks, with default settings and clients that write."""

import asyncio
import os
import signal
import subprocess
import threading
import time


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster, Writer, free_ports

# Round trip and duration of a sync, in seconds.
CONDITIONS = [(0.001, 0), (0.3, 0), (0.8, 0), (0, 0.35)]
STEADY_SECONDS = 30
KILLS = 3
# A library that delays each sync of a process, and each write that includes one.
SLOW_SYNC = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <unistd.h>
#define SLOW(name) int name(int file) \\
    { usleep(MICROS); return ((int (*)(int))dlsym(RTLD_NEXT, #name))(file); }
SLOW(fsync) SLOW(fdatasync)
ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) usleep(MICROS);
    return ((typeof(&pwrite64))dlsym(RTLD_NEXT, "pwrite64"))(file, bytes, length, offset);
}
"""


class Network:
    """Passes the connections to some ports on to others, and delays their bytes in both directions."""

    def __init__(self, ports, round_trip):
        self.delay, self.loop = round_trip / 2, asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        for public, own in ports:
            server = asyncio.start_server(lambda *caller, own=own: self.connect(caller, own), HOST, public)
            asyncio.run_coroutine_threadsafe(server, self.loop).result()

    async def connect(self, caller, port):
        try:
            node = await asyncio.open_connection(HOST, port)
        except OSError:
            return caller[1].close()
        await asyncio.gather(
            self.forward(caller[0], node[1]), self.forward(node[0], caller[1]), return_exceptions=True
        )

    async def forward(self, source, target):
        try:
            while data := await source.read(1 << 16):
                self.loop.call_later(self.delay, lambda data=data: target.is_closing() or target.write(data))
        finally:
            self.loop.call_later(self.delay, target.close)


def leadership(node):
    """The leader and the term, as a node sees them."""
    reply = node.client().execute_command("QUORATE.STATUS")
    fields = lambda pairs: pairs if isinstance(pairs, dict) else dict(zip(pairs[::2], pairs[1::2]))
    status = fields(fields(reply)[b"log"])
    return status[b"leader"], status[b"term"]


def wait_until_steady(cluster):
    """Waits until all nodes follow the same leader, and returns that node."""

    def look():
        leader = cluster.leader()
        return all(leadership(node)[0] == leader.number for node in cluster.nodes) and leader

    return until("each node has heard the leader", look, 3 * TIMEOUT)


def slow_environment(directory, sync):
    library = directory / "slow.so"
    command = [
        "cc",
        "-shared",
        "-fPIC",
        f"-DMICROS={round(sync * 1e6)}",
        "-x",
        "c",
        "-",
        "-o",
        str(library),
        "-ldl",
    ]
    subprocess.run(command, input=SLOW_SYNC, text=True, check=True)
    return {**os.environ, "LD_PRELOAD": str(library)}


def distance(claims, binary, directory):
    for round_trip, sync in CONDITIONS:
        name = f"syncs of {1000 * sync:.0f} ms" if sync else f"round trips of {1000 * round_trip:.0f} ms"
        cluster, own_ports = Cluster(binary, directory / name.replace(" ", "-")), free_ports(3)
        Network(zip(cluster.peer_ports, own_ports), round_trip)
        for node, port in zip(cluster.nodes, own_ports):
            node.command += ["--peer-listen", f"{HOST}:{port}"]
            node.environment = slow_environment(directory, sync) if sync else None
        with cluster:
            wait_until_steady(cluster)
            writers = [Writer(node) for node in cluster.nodes]
            for writer in writers:
                writer.start()
            with claims.claim(f"with {name}, there is no election without a fault") as note:
                before = leadership(cluster.nodes[0])
                time.sleep(STEADY_SECONDS)
                equal(leadership(cluster.nodes[0]), before)
                assert all(writer.acknowledged for writer in writers)
                note(f"{sum(len(writer.acknowledged) for writer in writers)} writes in {STEADY_SECONDS} s")
            with claims.claim(
                f"with {name}, a killed leader is replaced within ten of them and a second"
            ) as note:
                took = []
                for _ in range(KILLS):
                    killed = wait_until_steady(cluster)
                    killed.send(signal.SIGKILL)
                    start, others = time.monotonic(), cluster.others(killed)
                    leads = lambda node: leadership(node)[0] == node.number
                    until("another node leads", lambda: any(map(leads, others)), TIMEOUT)
                    took.append(time.monotonic() - start)
                    killed.ended()
                    killed.start()
                note("after " + ", ".join(f"{seconds:.2f} s" for seconds in took))
                assert max(took) <= 10 * (round_trip + sync) + 1, took
            for writer in writers:
                writer.stop()
