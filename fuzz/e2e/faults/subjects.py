"""The programs under test, each as a node under a service manager."""

import contextlib
import json
import subprocess
import threading

from cluster import Node, Server, http_request, stored_id
from faults.connections import LibraryConnection, ServerConnection
from faults.history import Failure
from faults.hosts import Disk

SYNC_DELAYS_MS = {"slow-disk": 200, "hung-disk": 3_600_000}
REQUEST_SECONDS = 15
RESTART_SECONDS = 1
STOP_SECONDS = 10
HTTP_PORT = 7611


class Service(Node):
    """A node that runs while the operator has enabled it, and no fault has killed it."""

    HAS_REDB = False
    KEYS_OF_ALL_LOGS = ("any",)

    def __init__(self, cluster, number, host):
        super().__init__(cluster, number, host)
        self.port = 7411
        self.peer_port = 7511
        self.disk = Disk(cluster, host)
        self.history = cluster.history

        # The nodes in its settings. A node that is not among them joins their cluster.
        self.listed = []
        self.release = 1
        # The folder of its build, and further options of `quorate serve`.
        self.programs = cluster.programs
        self.options = []

        self.lock = threading.RLock()
        self.is_enabled = False
        self.started = None
        self.restart_at = 0
        self.faults = []

    def supervise(self):
        """Records an exit that nobody has asked for, and starts the node if it should run."""
        with self.lock:
            self.reap()
            should_run = self.is_enabled and "kill" not in self.faults
            if should_run and not self.process and self.history.now() >= self.restart_at:
                self.command = self.command_line()
                self.start()
                self.apply_faults()

    def reap(self):
        if not self.is_enabled or not self.process or self.is_running():
            return

        facts = {"started": self.started, "was_empty": not self.id, "has_redb": self.HAS_REDB}
        said = self.process.output().strip().rpartition("\n")[2]
        self.history.note("exit", node=self.number, status=self.process.returncode, **facts, said=said)
        self.process = None
        self.restart_at = self.history.now() + RESTART_SECONDS

    def start(self):
        self.started = self.history.now()
        with open(self.log, "a") as log:
            print(f"--- started at {self.started:.3f} s:", *self.command, file=log)
        super().start()

    def kill(self):
        with self.lock:
            self.reap()
            super().kill()
            self.process = None

    @contextlib.contextmanager
    def suffering(self, fault):
        with self.lock:
            self.faults.append(fault)
            self.apply_faults()
        yield
        with self.lock:
            self.faults.remove(fault)
            self.apply_faults()

    def apply_faults(self):
        self.disk.set_full("full-disk" in self.faults)
        self.disk.set_sync_delay(sum(SYNC_DELAYS_MS.get(fault, 0) for fault in self.faults))

        if "kill" in self.faults:
            self.kill()
        elif self.process and "pause" in self.faults:
            self.pause()
        elif self.process:
            self.resume()

    def switch_on(self):
        self.history.note("step", name="switch on", node=self.number)
        self.is_enabled = True

    def switch_off(self):
        self.history.note("step", name="switch off", node=self.number)
        with self.lock:
            self.kill()
            self.is_enabled = False

    def shut_down(self):
        """Asks the node to stop, and kills it if that takes too long."""
        with self.lock:
            self.reap()
            self.is_enabled = False
            process = self.process

        if process:
            with self.history.record("shutdown", node=self.number) as shutdown:
                with contextlib.suppress(Failure):
                    self.ask_to_stop(process)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(STOP_SECONDS)
                shutdown["status"] = process.returncode
        self.switch_off()

    def wipe(self):
        self.history.note("step", name="wipe", node=self.number)
        super().wipe()

    def operate(self, *arguments):
        """Runs a subcommand of `quorate` against this node, and returns its output."""
        return self.cluster.operate(*arguments, *self.connect_options())

    def member_table(self, **where):
        rows = json.loads(self.cluster.operate("members", "-o", "json", *self.connect_options(**where)))
        return [row for row in rows if row["state"] != "removed"]

    def check_settled(self, members):
        check_voters(self.member_table(), [node.id for node in members])


class ServerNode(Service, Server):
    def command_line(self):
        command = [self.programs / "quorate", "serve", "--insecure", "--http", f"0.0.0.0:{HTTP_PORT}"]
        command += self.options
        if self in self.listed:
            peers = ",".join(f"{node.number}={node.peer_address}" for node in self.listed)
            command += ["--id", self.number, "--cluster", peers]
            return [*command, "--data", self.data, "--listen", self.address]

        if self.listed:
            command += ["--join", ",".join(node.address for node in self.listed)]
        return command + self.location

    def connect(self, timeout=REQUEST_SECONDS, via_client=False):
        return contextlib.closing(ServerConnection(self, timeout))

    def connect_options(self):
        return ["--connect", self.address]

    def check_ready(self):
        status, text = http_request(f"{self.host.address}:{HTTP_PORT}", "/readyz")
        if status != 200:
            raise Failure(text)

    def remove(self, node):
        self.operate("members", "remove", f"{node.id}@{node.peer_address}")

    def ask_to_stop(self, process):
        process.terminate()


class ReplicaNode(Service):
    def __init__(self, cluster, number, host):
        super().__init__(cluster, number, host)
        self.authority = "certificates"
        cluster.quorate("certificates", "issue", host.address)
        if number == 1:
            cluster.quorate("certificates", "issue", "--user", "client", "--operator", "ann")

    @property
    def location(self):
        return ["--data", self.data]

    def settings(self):
        return {
            "listen": self.address,
            "address": self.peer_address,
            "cluster": [node.peer_address for node in self.listed],
            "data": str(self.data),
            "tls": f"{self.authority}/{self.host.address}",
            "client_tls": "certificates/user-client",
            "version": self.release,
            "redb": self.HAS_REDB,
        }

    def command_line(self):
        return [self.programs / "fault-node", json.dumps(self.settings())]

    @contextlib.contextmanager
    def connect(self, timeout=REQUEST_SECONDS, via_client=False):
        with contextlib.closing(LibraryConnection(self, timeout)) as connection:
            if via_client:
                connection.request("use_client")
            yield connection

    def connect_options(self, address=None):
        return ["--connect", address or self.peer_address, "--tls", "certificates/operator-ann"]

    def check_ready(self):
        with self.connect() as connection:
            connection.request("ready")

    def remove(self, node):
        with self.connect() as connection:
            connection.request("remove", address=node.peer_address)

    def ask_to_stop(self, _process):
        with self.connect(STOP_SECONDS) as connection:
            connection.request("shutdown")


class RedbNode(ReplicaNode):
    HAS_REDB = True


class ShardsNode(ReplicaNode):
    COUNT = 2
    KEYS_OF_ALL_LOGS = tuple("abcdefgh")

    @property
    def id(self):
        return stored_id(self.data / "assignment")

    @property
    def location(self):
        return ["--data", self.data, "--peer-address", self.peer_address]

    def settings(self):
        return super().settings() | {"shards": self.COUNT}

    def check_settled(self, members):
        super().check_settled(members)
        status = json.loads(self.operate("status", "-o", "json"))
        if not status["is_current"] or not status["is_balanced"] or len(status["hosts"]) != len(members):
            raise Failure(f"the status is {status}")

        for number, shard in enumerate(status["shards"]):
            hosts = [node for node in members if node.peer_address in shard["replicas"]]
            table = self.member_table(address=min(shard["replicas"].values()))
            check_voters(table, [stored_id(node.data / f"shard-{number}") for node in hosts])


def check_voters(table, ids):
    if {(row["id"], row["state"], row["votes"]) for row in table} != {(id, "member", True) for id in ids}:
        raise Failure(f"the voters should be {ids}, but the members are {table}")


SUBJECTS = {"server": ServerNode, "memory": ReplicaNode, "redb": RedbNode, "shards": ShardsNode}
