"""Clusters of real processes: the server, or an example of the library.

A `Cluster` owns each process and port of a test. A `Node` is a command that can be started again, and its
`Host` decides where it runs.
"""

import contextlib
import dataclasses
import http.client
import http.server
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

ROOT = Path(__file__).resolve().parents[2]
LOOPBACK = "127.0.0.1"
# Seconds after which a wait counts as a hang. A busy machine does not reach this limit.
TIMEOUT = 120


def until(condition, timeout=TIMEOUT, ignore=()):
    """Returns the first true result of `condition`. An exception of a type in `ignore` counts as false."""
    __tracebackhide__ = True
    deadline = time.monotonic() + timeout
    pause = 0.001
    while True:
        try:
            if outcome := condition():
                return outcome
        except ignore as error:
            outcome = error

        if time.monotonic() > deadline:
            raise TimeoutError(f"the condition still gives {outcome!r} after {timeout} s")
        time.sleep(pause)
        pause = min(2 * pause, 0.1)


@contextlib.contextmanager
def repeating(*actions):
    """Repeats each action in a thread of its own during the `with` block, and then raises their errors."""
    has_ended = threading.Event()

    def repeat(action):
        while not has_ended.is_set():
            action()

    with ThreadPoolExecutor(len(actions)) as threads:
        results = threads.map(repeat, actions)
        try:
            yield
        finally:
            has_ended.set()
        list(results)


def require(*tools, root=False):
    """Fails the test if a program or the privilege is missing."""
    if root and os.geteuid() != 0:
        pytest.fail("this test needs root", pytrace=False)
    if missing := [str(tool) for tool in tools if not shutil.which(tool)]:
        pytest.fail(f"this test needs {', '.join(missing)}: install, build or add to PATH", pytrace=False)


def http_request(address, path, method="GET", body=None, headers=()):
    """Returns the status and the text of the response. The status is `None` if the connection fails."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT)) as connection:
        try:
            connection.request(method, path, body, dict(headers))
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return None, str(error)


def files_in(directory):
    """The paths below a directory, with a checksum of each file."""
    return {path: path.is_file() and zlib.crc32(path.read_bytes()) for path in directory.rglob("*")}


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((LOOPBACK, port)) == 0


def stored_id(directory):
    try:
        return json.loads((directory / "identity.json").read_text())["Member"]["id"]
    except (FileNotFoundError, KeyError, ValueError):
        return 0


@dataclasses.dataclass
class Host:
    """The surroundings of a node. `prefix` precedes its command, as `nsenter` would."""

    data: Path
    address: str = LOOPBACK
    prefix: list = dataclasses.field(default_factory=list)
    environment: dict = dataclasses.field(default_factory=dict)


class Process(subprocess.Popen):
    """One run of a program, which reads lines and appends its output to the file `log`."""

    def __init__(self, command, log, **options):
        self.log = log
        # The next run of a node appends to the same file.
        self.end_byte = sys.maxsize
        with open(log, "ab") as file:
            self.first_byte = file.tell()
            self.next_byte = file.tell()
            defaults = {"stdin": subprocess.PIPE, "stdout": file, "stderr": file, "process_group": 0}
            super().__init__([str(word) for word in command], bufsize=0, **defaults | options)

    def output(self):
        """The part of the log that this run has written."""
        return self.log.read_bytes()[self.first_byte : self.end_byte].decode(errors="replace")

    def line(self, timeout=TIMEOUT):
        """Waits for the next line of the output. Raises `EOFError` if the process ends without one."""

        def complete_line():
            status = self.poll()
            with open(self.log, "rb") as file:
                file.seek(self.next_byte)
                line = file.readline()
            if line.endswith(b"\n") and self.next_byte + len(line) <= self.end_byte:
                return line
            if status is not None:
                raise EOFError(f"{self.args[0]} has ended with status {status}")

        line = until(complete_line, timeout)
        self.next_byte += len(line)
        # These are the library's lines, and not the program's.
        if line.startswith((b"quorate audit: ", b"quorate waits: ")):
            return self.line(timeout)
        return line.decode(errors="replace").strip()

    def ask(self, line):
        self.stdin.write(f"{line}\n".encode())
        return self.line()

    def result(self):
        """Waits for the end, and returns the exit status and the output."""
        return self.wait(), self.output()

    def memory_mib(self, field="VmRSS"):
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(re.search(rf"{field}:\s*(\d+)", status)[1]) // 1024

    def wait(self, timeout=TIMEOUT):
        return super().wait(timeout)

    def signal_group(self, number):
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, number)

    def close(self):
        """Kills the process with its children, and waits for its end."""
        self.signal_group(signal.SIGKILL)
        self.wait()
        self.end_byte = min(self.end_byte, self.log.stat().st_size)
        if self.stdin:
            self.stdin.close()


class Node:
    """A node of any program, with one port for clients and one for peers. The caller sets `command`."""

    def __init__(self, cluster, number, host):
        self.cluster = cluster
        self.number = number
        self.host = host
        self.port = cluster.port()
        self.peer_port = cluster.port()
        self.log = cluster.directory / f"node-{number}.log"
        self.command = None
        self.process = None

    def __repr__(self):
        return f"node {self.number}"

    @property
    def data(self):
        return self.host.data

    @property
    def address(self):
        return f"{self.host.address}:{self.port}"

    @property
    def peer_address(self):
        return f"{self.host.address}:{self.peer_port}"

    @property
    def id(self):
        """The ID in the data directory, or 0. Unlike `number`, it changes when the node heals."""
        return stored_id(self.data)

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def start(self):
        assert not self.is_running()
        if self.process:
            self.process.close()

        command = [*self.host.prefix, *self.command]
        self.process = self.cluster.spawn(*command, log=self.log, environment=self.host.environment)
        return self.process

    def kill(self):
        self.cluster.kill(self)

    def pause(self):
        self.process.signal_group(signal.SIGSTOP)

    def resume(self):
        self.process.signal_group(signal.SIGCONT)

    def wipe(self):
        """Kills the node, and deletes its data directory."""
        self.kill()
        if self.data.exists():
            shutil.rmtree(self.data)


class Server(Node):
    """A node of `quorate serve`."""

    @property
    def location(self):
        """The options that name its directory and its addresses."""
        return ["--data", self.data, "--listen", self.address, "--peer-address", self.peer_address]

    def serve(self, *options):
        """Starts the node with other options, which later starts keep."""
        self.command = [self.cluster.program("quorate"), "serve", *options]
        return self.start()

    def client(self, retries=3, **options):
        """A Redis client of this node only."""
        defaults = {"socket_timeout": TIMEOUT, "socket_connect_timeout": TIMEOUT}
        options = defaults | self.cluster.client_options | options
        return redis.Redis(self.host.address, self.port, retry=Retry(NoBackoff(), retries), **options)

    def connect(self):
        return socket.create_connection((self.host.address, self.port), TIMEOUT)

    def send(self, *command):
        """Sends a command that blocks, and returns the connection on which its reply arrives."""
        connection = self.client().connection_pool.make_connection()
        connection.send_command(*command)
        self.cluster.callback(connection.disconnect)
        return connection

    def wait_until_serving(self):
        """Returns a client, once the node answers a read."""
        client = self.client()
        until(lambda: client.dbsize() >= 0, ignore=redis.RedisError)
        return client

    def quorate(self, *arguments, **options):
        """Runs a subcommand that connects to this node."""
        connect = ["--connect", self.address, *self.cluster.connect_options]
        return self.cluster.quorate(*arguments, *connect, **options)

    def status(self):
        return json.loads(until(lambda: self.quorate("status", "-o", "json", status=None).stdout))

    def members(self):
        """The entries of `quorate members`, by ID."""
        listed = until(lambda: self.quorate("members", "-o", "json", status=None).stdout)
        return {member["id"]: member for member in json.loads(listed)}


class Cluster(contextlib.ExitStack):
    """Nodes and other processes, which run in `directory` and end with the `with` block."""

    def __init__(self, programs, directory):
        super().__init__()
        self.programs = programs
        self.directory = directory
        self.nodes = []
        self.processes = []
        # Credentials for `Server.client` and for `Server.quorate`.
        self.client_options = {}
        self.connect_options = []

    @property
    def addresses(self):
        return [node.address for node in self.nodes]

    def program(self, name):
        """The path of a built program, such as `quorate` or `examples/sqlite`."""
        require(self.programs / name)
        return self.programs / name

    def compile_library(self, source, *flags):
        """Compiles a C file for `LD_PRELOAD`."""
        library = self.directory / f"{source.stem}.so"
        self.run("cc", "-shared", "-fPIC", "-O", *flags, source, "-o", library, "-ldl")
        return library

    def serve_http(self, respond):
        """Starts a web server, and returns its address. `respond(request, body)` returns each status."""

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                status = respond(self, self.rfile.read(int(self.headers["Content-Length"])).decode())
                with contextlib.suppress(ConnectionError):
                    self.send_response_only(status)
                    self.end_headers()

            do_PUT = do_POST

        server = self.enter_context(http.server.ThreadingHTTPServer((LOOPBACK, 0), Handler))
        threading.Thread(target=server.serve_forever).start()
        self.callback(server.shutdown)
        return f"{LOOPBACK}:{server.server_port}"

    def port(self, count=1):
        """Reserves adjacent ports, and returns the first one.

        A bound socket keeps parallel tests off a port, also while its node is down. `SO_REUSEADDR` admits the
        node. Outgoing connections get higher ports.
        """
        for first in random.sample(range(20_000, 32_000), 1000):
            with contextlib.suppress(OSError), contextlib.ExitStack() as reserved:
                for port in range(first, first + count):
                    holder = reserved.enter_context(socket.socket())
                    holder.bind((LOOPBACK, port))
                    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                self.push(reserved.pop_all())
                return first
        raise OSError("no port is free")

    def spawn(self, *command, log=None, environment=(), **options):
        require(command[0])
        log = log or self.directory / f"{Path(command[0]).name}-{len(self.processes)}.log"
        process = Process(command, log, cwd=self.directory, env=os.environ | dict(environment), **options)
        self.processes.append(process)
        self.callback(process.close)
        return process

    def run(self, *command, status=0, environment=(), **options):
        """Runs a command to its end, and checks its exit status unless `status` is `None`."""
        require(command[0])
        words = [str(word) for word in command]
        options = {"cwd": self.directory, "input": "", "text": True, "timeout": TIMEOUT} | options
        result = subprocess.run(words, capture_output=True, env=os.environ | dict(environment), **options)
        assert status in (None, result.returncode), f"{' '.join(words)}\n{result.stdout}{result.stderr}"
        return result

    def quorate(self, *arguments, **options):
        return self.run(self.program("quorate"), *arguments, **options)

    def add(self, kind=Node, host=None):
        """Adds a node, which has no command yet."""
        number = len(self.nodes) + 1
        self.nodes.append(kind(self, number, host or Host(self.directory / f"node-{number}")))
        return self.nodes[-1]

    def add_servers(self, *options, hosts=(None, None, None)):
        """Adds the first nodes of a cluster of servers, without starting them."""
        servers = [self.add(Server, host) for host in hosts]
        peers = ",".join(f"{node.number}={node.peer_address}" for node in servers)
        for node in servers:
            node.command = [self.program("quorate"), "serve", "--id", node.number, "--cluster", peers]
            node.command += ["--listen", node.address, "--data", node.data, *options]
        return servers

    def serve(self, *options, **where):
        """Adds and starts servers, and returns them once they have a leader."""
        servers = self.add_servers(*options, **where)
        self.bootstrap(*servers)
        return servers

    def bootstrap(self, *servers):
        """Starts a new cluster. Each server joins before the next one starts, so its ID is its number."""
        self.quorate("init", *servers[0].location)
        for node in servers:
            node.start()
            until(lambda: node.id)

        for node in servers:
            until(lambda: [one["state"] for one in node.members().values()] == ["member"] * len(servers))
            node.wait_until_serving()
        self.leader()

    def start(self, *nodes):
        return [node.start() for node in nodes]

    def kill(self, *nodes):
        """Kills nodes at the same moment."""
        processes = [node.process for node in nodes if node.process]
        for process in processes:
            process.signal_group(signal.SIGKILL)
        for process in processes:
            process.close()

    def stop(self, *nodes):
        """Sends SIGTERM to nodes at the same moment, and expects a clean exit."""
        for node in nodes:
            node.process.terminate()
        assert [node.process.wait() for node in nodes] == [0] * len(nodes)

    def others(self, node):
        return [other for other in self.nodes if other is not node]

    def leader(self):
        """The leading server, once all running servers reach each other and agree on it."""
        running = [node for node in self.nodes if node.is_running()]

        def agreed_leader():
            statuses = [node.status() for node in running]
            leaders = {status["leader"] for status in statuses}
            reached = {sum(node["reachable"] for node in status["nodes"]) for status in statuses}
            if reached == {len(running)}:
                return next((node for node in running if leaders == {node.id}), None)

        return until(agreed_leader)
