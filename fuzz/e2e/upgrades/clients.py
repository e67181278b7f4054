"""A client program of one release. It holds one lock from its start on, and renews it."""

import contextlib
import json
import uuid

from cluster import Host, Node, until
from faults.connections import LibraryConnection
from faults.history import Failure
from faults.subjects import REQUEST_SECONDS
from faults.workload import LOCKS, key_of

# The default of `quorate lock`. It outlasts an election on a busy host.
TTL_SECONDS = 15


class CommandLineClient:
    """`quorate lock`, `import` and `export`, for the server."""

    def __init__(self, site, release, lock):
        self.site = site
        self.release = release
        self.lock = lock
        self.imported = []
        self.program = release / "quorate"
        self.connect = ["--connect", ",".join(node.address for node in site.members)]

        # `cat` ends when its input is closed.
        script = ["sh", "-c", "printenv QUORATE_TOKEN; exec cat"]
        self.holder = site.spawn(self.program, "lock", lock, *self.connect, "--", *script)
        self.token = int(self.holder.line())

    def holds_its_lock(self):
        return self.holder.poll() is None

    def release_its_lock(self):
        self.holder.stdin.close()
        assert self.holder.wait() == 0

    def work(self, workload):
        """Writes, reads and takes a lock. Raises `Failure` unless all succeed."""
        key = f"imported-{uuid.uuid4()}"
        self.quorate("import", input=json.dumps({"key": key, "value": "text"}))
        self.imported.append(key)

        acknowledged = set(self.imported)
        assert acknowledged <= {json.loads(row)["key"] for row in self.quorate("export").splitlines()}

        with self.site.history.record("acquire", node=0, key=LOCKS[0], until=0) as grant:
            grant["token"] = int(self.quorate("lock", LOCKS[0], "--", "printenv", "QUORATE_TOKEN"))

    def quorate(self, subcommand, *arguments, **options):
        result = self.site.run(self.program, subcommand, *self.connect, *arguments, status=None, **options)
        if result.returncode != 0:
            raise Failure(result.stderr)
        return result.stdout


class LibraryClient:
    """A `Client` or a `ShardsClient`, in a process without a node."""

    def __init__(self, site, release, lock):
        self.release = release
        self.lock = lock
        # The history has the number 0 for all that is no node.
        self.endpoint = Node(site, 0, Host(site.directory))

        settings = site.members[0].settings() | {"listen": self.endpoint.address, "client_only": True}
        site.spawn(release / "fault-node", json.dumps(settings))
        self.holder = site.enter_context(until(self.connect, ignore=Failure))
        self.token = self.holder.request("acquire", key=lock, ttl_ms=1000 * TTL_SECONDS)

    def connect(self):
        return contextlib.closing(LibraryConnection(self.endpoint, REQUEST_SECONDS))

    def holds_its_lock(self):
        return self.holder.lease() > 0

    def release_its_lock(self):
        self.holder.release()

    def work(self, workload):
        """Writes, reads and takes a lock. Raises `Failure` unless all succeed."""
        with self.connect() as connection:
            item = workload.append(self.endpoint, connection)
            workload.read(self.endpoint, connection, key_of(item))
            workload.hold(self.endpoint, connection, LOCKS[0])


def start_client(site, release, lock):
    kind = CommandLineClient if site.subject == "server" else LibraryClient
    return kind(site, release, lock)
