"""Starts the processes of one system for one case, and runs loads on them."""

import glob
import threading
from dataclasses import dataclass

from . import postgres
from .build import SERVER, TARGET, Build
from .cases import Case, Nodes, System
from .processes import Failure, Process, Processes, free_address

NODE_IDS = (1, 2, 3)
DATABASES = 2
# By default, a `Replica` takes a snapshot when its log reaches one of these.
SNAPSHOT_COMMANDS = 131_072
SNAPSHOT_BYTES = 256 << 20
WARM_UP_SECONDS = 0.5
READS = {"get", "length"}


@dataclass(frozen=True)
class Figures:
    """The result of one load."""

    count: int
    rate: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    """For each operation, in all processes of the system and of the load."""


class Cluster(Processes):
    def __init__(self, system: System, build: Build, case: Case) -> None:
        # The system's temporary folder may be in memory, where a sync costs nothing.
        super().__init__(TARGET)
        self._system = system
        self._build = build
        self._case = case
        self._client: Process | None = None
        self.nodes: list[Process] = []
        self.snapshots: set[str] = set()
        """The snapshots of the first node since the warm-up. A bootstrap takes some too."""

    def start(self) -> None:
        addresses = [free_address() for _ in NODE_IDS]
        options = [f"--callers={self._case.callers}", *addresses]
        for _ in range(DATABASES if self._system.has_databases else 0):
            options.append(f"--database={postgres.start(self, self._case.callers)}")

        match self._system.nodes:
            case Nodes.PROGRAM:
                self._start_programs(addresses, options)
            case Nodes.SERVER:
                self._start_servers(addresses)
            case Nodes.ETCD:
                self._start_etcd(addresses)
            case Nodes.NONE:
                pass

        if self._system.has_client:
            self._client = self._run_program(self._system.program, *options)

    def warm_up(self) -> None:
        """Waits until the system serves. Reads then find a value under each of their keys."""
        operation = self._case.feature.operation
        self._load("put" if operation in READS else operation, WARM_UP_SECONDS)

        has_ended = threading.Event()
        threading.Thread(target=self._collect_snapshots, args=[has_ended], daemon=True).start()
        self.callback(has_ended.set)

    def measure(self, seconds: float) -> Figures:
        return self._load(self._case.feature.operation, seconds)

    def _load(self, operation: str, seconds: float) -> Figures:
        # A node answers once it is ready.
        leaders = [node for node in self.nodes if node.ask("is-leader")]
        if not self._client and len(leaders) != 1:
            raise Failure("the cluster is in an election: try again on an idle host")

        cpu_before = self.cpu_seconds()
        answer = (self._client or leaders[0]).ask(f"{operation} {self._case.value_bytes} {seconds}", seconds)
        cpu_seconds = self.cpu_seconds() - cpu_before
        if "error" in answer:
            raise Failure(answer["error"])

        return Figures(**answer, cpu_us=cpu_seconds / answer["count"] * 1e6)

    def _run_program(self, name: str, *arguments: object) -> Process:
        return self.run(self._build.programs[name], *arguments)

    def _start_programs(self, addresses: list[str], options: list[str]) -> None:
        snapshot_commands = min(SNAPSHOT_COMMANDS, SNAPSHOT_BYTES // self._case.value_bytes)
        options = [*options, f"--snapshot-commands={snapshot_commands}"]

        listening = addresses
        if self._system.is_far:
            listening = [free_address() for _ in NODE_IDS]
            for address, target in zip(addresses, listening, strict=True):
                self._run_program("relay", address, target)
            options.append(f"--tls={self._run_program('certify', self.directory / 'authority').line()}")

        for node_id, listen in zip(NODE_IDS, listening, strict=True):
            own = [f"--id={node_id}", f"--directory={self.directory}/{node_id}", f"--listen={listen}"]
            self.nodes.append(self._run_program(self._system.program, *own, *options))

    def _collect_snapshots(self, has_ended: threading.Event) -> None:
        def present() -> set[str]:
            return set(glob.glob("*.snapshot", root_dir=self.directory / "1"))

        earlier = present()
        while not has_ended.wait(0.1):
            self.snapshots |= present() - earlier

    def _start_servers(self, addresses: list[str]) -> None:
        peers = ",".join(f"{node_id}={free_address()}" for node_id in NODE_IDS)
        for node_id, address in zip(NODE_IDS, addresses, strict=True):
            own = [f"--id={node_id}", f"--listen={address}", f"--data={self.directory}/{node_id}"]
            self._run_program(SERVER, "serve", f"--cluster={peers}", *own)

        self.retry(self._build.programs[SERVER], "init", f"--connect={addresses[0]}")

    def _start_etcd(self, addresses: list[str]) -> None:
        peers = {node_id: f"http://{free_address()}" for node_id in NODE_IDS}
        members = ",".join(f"{node_id}={peer}" for node_id, peer in peers.items())
        for (node_id, peer), address in zip(peers.items(), addresses, strict=True):
            own = [f"--name={node_id}", f"--data-dir={self.directory}/{node_id}"]
            own += [f"--listen-client-urls=http://{address}", f"--advertise-client-urls=http://{address}"]
            own += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
            self.run("etcd", f"--initial-cluster={members}", "--logger=zap", "--log-level=error", *own)
