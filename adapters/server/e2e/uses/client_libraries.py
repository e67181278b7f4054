"""Client libraries of several languages, unmodified, while each node is killed in turn.

A program in `clients` runs for each library. Its arguments are the library and the addresses of the nodes. It
tries what the library offers, acquires a lock, and extends it until its input ends. It writes a line for each
extension, and errors to standard error. A lock that is lost cannot be extended any more.
"""

import pathlib
import signal
import subprocess
import sys
import threading
import time


from claims import until
from cluster import HOST, TIMEOUT, Cluster

PROGRAMS = pathlib.Path(__file__).parents[1] / "clients"
# Extensions that show that a client continues after a node was killed. The first one may have come before.
EXTENSIONS = 3

# `.ci/deep` installs the libraries and builds the programs.
BUILT = pathlib.Path("target/ci/clients").resolve()
COMMANDS = {
    "Python": [sys.executable, PROGRAMS / "python.py"],
    "Node.js": ["node", PROGRAMS / "node.cjs"],
    "Go": [BUILT / "go"],
    "Rust": [BUILT / "rust/debug/clients"],
    "Ruby": ["ruby", PROGRAMS / "ruby.rb"],
    "PHP": ["php", PROGRAMS / "php.php"],
}
# Those in cluster or sentinel mode know all nodes. Others know one, or two.
LIBRARIES = {
    "Python": [
        "redis-py, cluster",
        "redis-py, sentinel",
        "redis-py asyncio, cluster",
        "valkey-py",
        "valkey-py, cluster",
        "valkey-py, sentinel",
        "valkey-glide, cluster",
        "redlock-py",
        "pottery",
        "tooz, sentinel",
        "django-redis, sentinel",
        "celery, sentinel",
        "celery-redbeat",
    ],
    "Node.js": [
        "ioredis",
        "ioredis, cluster",
        "ioredis, sentinel",
        "node-redis",
        "node-redis, cluster",
        "node-redis, sentinel",
        "redlock",
        "redis-semaphore",
        "bullmq",
    ],
    "Go": ["redigo", "redigo, sentinel", "redisc"],
    "Rust": [
        "redis-rs",
        "redis-rs, cluster",
        "rslock, cluster",
        "fred",
        "fred, cluster",
        "fred, sentinel",
    ],
    "Ruby": ["redis-rb", "redis-rb, cluster", "redis-rb, sentinel", "sidekiq, sentinel"],
    "PHP": ["symfony-lock, phpredis cluster", "symfony-lock, predis cluster", "laravel, cluster"],
}


class Client:
    """The program of a library."""

    def __init__(self, language, library, cluster, directory):
        self.library, self.knows_all = library, library.endswith(("cluster", "sentinel"))
        self.extensions, self.pause, self.failure = 0, 0, None
        self.errors = directory / f"{library}.errors"
        addresses = [f"{HOST}:{node.port}" for node in cluster.nodes]
        with open(self.errors, "wb") as errors:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
            self.process = subprocess.Popen([*COMMANDS[language], library, *addresses], **pipes)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        """Counts extensions, and measures the longest time between two."""
        last = None
        for _ in self.process.stdout:
            now = time.monotonic()
            self.pause = max(self.pause, now - (last or now))
            self.extensions, last = self.extensions + 1, now

    def check_progress(self, when):
        """Waits for further extensions, unless the client has failed before."""
        wanted = self.extensions + EXTENSIONS
        try:
            self.failure or until(
                when, lambda: self.extensions >= wanted or self.process.poll() is not None, TIMEOUT
            )
            assert self.failure or self.extensions >= wanted, "the program has ended"
        except AssertionError as error:
            self.failure = f"{error}, {when}"

    def end(self):
        """Lets the program release its lock, and fails if anything went wrong."""
        self.process.stdin.close()
        try:
            ended = f"status {self.process.wait(TIMEOUT)}"
        except subprocess.TimeoutExpired:
            self.process.kill()
            ended = "it did not end"
        errors = self.errors.read_text(errors="replace")[-1000:]
        assert not self.failure and ended == "status 0", f"{self.failure or ended}\n{errors}"


def client_libraries(claims, binary, directory):
    for language, libraries in LIBRARIES.items():
        with Cluster(binary, directory / language) as cluster:
            cluster.leader()
            clients = [Client(language, library, cluster, directory) for library in libraries]
            for client in clients:
                client.check_progress("at the start")
            for node in cluster.nodes:
                node.send(signal.SIGKILL)
                node.ended()
                for client in clients:
                    if client.knows_all:
                        client.check_progress(f"while node {node.number} is down")
                node.start()
                cluster.leader()
                for client in clients:
                    client.check_progress(f"after node {node.number} has restarted")
            for client in clients:
                with claims.claim(
                    f"{language}: {client.library} keeps its lock while each node is killed"
                ) as note:
                    client.end()
                    note(f"longest pause {client.pause:.1f} s")
