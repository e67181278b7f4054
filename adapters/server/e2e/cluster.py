"""A cluster of three `quorate` processes on this machine, and its clients."""

import json
import pathlib
import random
import signal
import socket
import subprocess
import threading
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from claims import until

HOST = "127.0.0.1"
# Time limit for anything a claim waits for; generous, since the machine may be busy.
TIMEOUT = 60
# A port looks free until its node starts, and while that is down.
TAKEN_PORTS = set()


def free_ports(count):
    """Free ports below the range from which the system assigns ports to others."""
    ports = []
    for _ in range(1000):
        port = random.randrange(15_000, 32_000)
        with socket.socket() as tried:
            if port not in TAKEN_PORTS and tried.connect_ex((HOST, port)) != 0:
                TAKEN_PORTS.add(port)
                ports.append(port)
        if len(ports) == count:
            return ports
    raise RuntimeError("no ports are free")


class Node:
    """One node: its command, process, port and files."""

    def __init__(self, number, binary, cluster, port, directory):
        self.number, self.port = number, port
        self.data, self.log = directory / f"node-{number}", directory / f"node-{number}.log"
        self.command = [binary, "serve", "--id", str(number), "--cluster", cluster]
        self.command += ["--listen", f"{HOST}:{port}", "--data", str(self.data)]
        self.process, self.environment = None, None

    def start(self):
        with open(self.log, "ab") as log:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(self.command, env=self.environment, **pipes)

    def send(self, signal_number):
        self.process.send_signal(signal_number)

    def ended(self):
        """Waits for the end of the process and returns its exit status."""
        return self.process.wait(TIMEOUT)

    def runs(self):
        return self.process is not None and self.process.poll() is None

    def resident_mib(self):
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("VmRSS:")[1].split()[0]) // 1024

    def client(self, retries=3, **options):
        """A client of this node only."""
        options.setdefault("socket_timeout", TIMEOUT)
        retry = Retry(NoBackoff(), retries)
        return redis.Redis(HOST, self.port, socket_connect_timeout=TIMEOUT, retry=retry, **options)

    def raw(self):
        connection = socket.create_connection((HOST, self.port), timeout=TIMEOUT)
        connection.settimeout(TIMEOUT)
        return connection


class Cluster:
    """The nodes of a cluster. Their processes end with the `with` block."""

    def __init__(self, binary, directory, size=3, options=()):
        directory.mkdir(exist_ok=True)
        ports = free_ports(2 * size)
        self.binary, self.peer_ports, self.commands = binary, ports[size:], []
        cluster = ",".join(f"{at}={HOST}:{port}" for at, port in enumerate(self.peer_ports, 1))
        self.nodes = [Node(at, binary, cluster, port, directory) for at, port in enumerate(ports[:size], 1)]
        for node, peer_port in zip(self.nodes, self.peer_ports):
            node.peer_port = peer_port
            node.command += options

    def __enter__(self):
        for node in self.nodes:
            node.start()
        return self

    def __exit__(self, *_):
        for command in self.commands:
            if command.poll() is None:
                command.terminate()  # `quorate lock` forwards the signal
                command.wait(TIMEOUT)
        running = [node for node in self.nodes if node.runs()]
        for node in running:
            node.send(signal.SIGKILL)
        for node in running:
            node.ended()

    def status(self, node, *arguments):
        """Runs `quorate status` with a node."""
        command = [self.binary, "status", "--connect", f"{HOST}:{node.port}", *arguments]
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT
        )

    def locked(self, name, *command, wait="60s", nodes=None):
        """Starts `quorate lock` with a command."""
        connect = ",".join(f"{HOST}:{node.port}" for node in nodes or self.nodes)
        arguments = [self.binary, "lock", name, "--connect", connect, "--ttl", "10s", "--grace", "1s"]
        arguments += ["--wait", wait, "--", *command]
        pipes = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
            "text": True,
        }
        process = subprocess.Popen(arguments, **pipes)
        self.commands.append(process)
        return process

    def view(self, node):
        """The cluster's status as reported by a node; `None` on failure."""
        shown = self.status(node, "-o", "json")
        return json.loads(shown.stdout) if shown.stdout else None

    def leader(self):
        """The leader, once all running nodes agree on it."""

        def look():
            running = [node for node in self.nodes if node.runs()]
            views = [self.view(node) for node in running]
            leaders = {view and view["leader"] for view in views}
            reached = all(
                view and sum(one["reachable"] for one in view["nodes"]) == len(running) for view in views
            )
            led = [node for node in running if leaders == {node.number}]
            return led[0] if reached and led else None

        return until("all nodes agree on a leader", look, TIMEOUT)

    def others(self, node):
        return [other for other in self.nodes if other is not node]


class Writer(threading.Thread):
    """Writes through one node without pause, and records acknowledged writes and those with an unknown
    outcome."""

    def __init__(self, node):
        super().__init__(daemon=True)
        self.node, self.stopping = node, threading.Event()
        self.written, self.counted, self.unknown, self.acknowledged = [], 0, 0, []

    def run(self):
        with self.node.client(retries=0, socket_timeout=5) as client:
            for number in range(10**9):
                if self.stopping.is_set():
                    return
                self.write(client, f"written:{self.node.number}:{number}", number)

    def write(self, client, key, number):
        began = time.monotonic()
        try:
            if number % 4 == 0:
                client.incr("counter")
                self.counted += 1
            else:
                client.set(key, number)
                self.written.append((key, number))
            self.acknowledged.append((began, time.monotonic()))
        except redis.exceptions.RedisError as error:
            # A refused request or connection has no effect. Other errors leave the outcome unknown.
            nothing = str(error).startswith(("TRYAGAIN", "Error 111 connecting"))
            self.unknown += number % 4 == 0 and not nothing
            time.sleep(0.01)

    def stop(self):
        self.stopping.set()
        self.join(TIMEOUT)
        assert not self.is_alive(), "a writer hangs"
