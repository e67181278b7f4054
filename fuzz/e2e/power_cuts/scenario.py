"""A scenario: the life of one cluster, with a power cut in each of its phases."""

import contextlib
import dataclasses
import json
import pathlib
import random
import re
import threading
import time

from cluster import until
from power_cuts.power import PoweredNode, cut_power
from power_cuts.programs import PAUSE, Server

# For each phase: a pattern for the call with which it begins, one for the calls that belong to it, and about
# their number.
PHASES = {
    "bootstrap": ("", "", 24),
    "load": ("", "", 8),
    "restart": ("", "", 10),
    "snapshot written": ("snapshot-", "snapshot", 8),
    "snapshot received": (r"/0{16}-.*\.partial", "partial|snapshot|state-|replies", 4),
    "state replaced": ("^create .*incomplete", "state-|replies", 10),
    "compaction": ("snapshot-", r"snapshot|\.log|spare", 10),
    "restore": ("", "", 32),
    "recover": ("", "", 32),
}
# The power fails this long after a call was stopped, so that a reply which does not wait for the call gets
# out.
HOLD_SECONDS = 0.03
# Of a segment of the log.
HEADER_BYTES = 4096
# A node compacts if that frees more than this, and less than twice as much is free
# (core/src/cluster/health.rs).
MIN_LOG_BYTES = 16 << 20


@dataclasses.dataclass
class Aim:
    """Stops the first of `nodes` that begins a phase, after it has made a number of calls in that phase."""

    phase: str
    nodes: list
    calls: int
    # All nodes if they lose their power with it, or else none.
    others: list
    node: PoweredNode = None
    stopped_call: str = None
    is_over: threading.Event = dataclasses.field(default_factory=threading.Event)
    mutex: threading.Lock = dataclasses.field(default_factory=threading.Lock)

    def victims(self):
        return self.others or [self.node or self.nodes[0]]

    def on_call(self, node, call):
        first, counted, _ = PHASES[self.phase]
        with self.mutex:
            if not self.node and node in self.nodes and re.search(first, call):
                self.node = node
            if node is self.node and not self.stopped_call and re.search(counted, call):
                self.stopped_call = None if self.calls else call
                self.calls -= 1
        if self.stopped_call and node in self.victims():
            self.is_over.wait()


class Scenario:
    """The seed chooses the story and the aims. It cannot repeat the timing."""

    def __init__(self, cluster, program, file_system, seed, may_write_directly=True):
        self.cluster = cluster
        self.file_system = file_system
        self.program = program(self)
        self.story = program.stories[seed % len(program.stories)]
        self.random = random.Random(seed)
        self.has_syncs = True
        self.aim = None
        # The phase of each cut, and the call that it has stopped, if any.
        self.cuts = []
        # The first identity of each node.
        self.identities = {}
        # The IDs under which a node has run.
        self.stored_ids = set()
        # The nodes that have received a snapshot since they were verified.
        self.copied = set()

        library = cluster.compile_library(pathlib.Path(__file__).with_name("gate.c"))
        self.environment = {"LD_PRELOAD": library, "NO_COLOR": "1"}
        if not may_write_directly or self.random.random() < 0.5:
            self.environment["NO_DIRECT"] = "1"
        self.founders = [self.add_node() for _ in range(3)]
        self.nodes = self.founders.copy()

    def add_node(self):
        return self.cluster.add(PoweredNode).install(self)

    def run(self):
        self.initialize()
        self.cut_starts("bootstrap")
        self.verify(may_copy=self.nodes)
        self.cut_load()
        getattr(self, self.story)()
        self.cut_load()

    def initialize(self):
        """`init` needs the answers of a majority of the seed nodes."""
        first, second, _ = self.nodes
        self.program.start(first)
        self.program.start(second)
        address = first.address if isinstance(self.program, Server) else first.peer_address
        self.cluster.quorate("init", "--connect", address)

    def cut_starts(self, phase):
        """The power fails again and again, each time while a node recovers from the last cut."""
        for _ in range(4):
            node = self.random.choice(self.down())
            self.cut(phase, self.start, lambda: self.serves([node]), [node])

    def cut_load(self):
        self.cut("load")
        self.cut_starts("restart")
        self.verify()

    def join(self):
        """A new node begins with a snapshot, which the leader has to write."""
        new = self.add_node()
        self.nodes.append(new)
        has_joined = lambda: self.serves([new])
        self.cut("snapshot written", self.start, has_joined, self.founders)
        self.cut("snapshot received", self.start, has_joined, [new])
        if any(new.data.glob("state-*")):
            self.cut("state replaced", self.start, has_joined, [new])
        self.verify(may_copy=self.nodes)

    def compact(self):
        """A node that is short of space replaces its log. Its snapshot omits a state on disk, which is only
        synced."""
        node = self.random.choice(self.nodes)
        segments = lambda: sorted(node.data.glob("*.log"))
        is_long = lambda: sum(segment.stat().st_size for segment in segments()[:-1]) > MIN_LOG_BYTES
        self.program.padding = "x" * 500_000
        for _ in range(200):
            until(lambda: self.program.write_next(node))
            if is_long():
                break

        # The segments for such writes are only allocated, so each sync has to update their metadata too.
        self.cut("load", is_total=True)
        self.program.padding = ""
        self.verify()

        # The node would give up an unfinished segment, and then have so much space that it keeps its log.
        until(lambda: not any(node.data.glob("*zeros-*")))
        oldest = segments()[0]
        with contextlib.ExitStack() as ballast:
            fill = lambda: ballast.enter_context(node.disk.filled(free_bytes=MIN_LOG_BYTES * 5 // 4))
            self.cut("compaction", fill, lambda: not oldest.exists(), [node])
        self.verify(may_copy=set(self.nodes) - {node})

    def restore(self):
        node = self.nodes[0]
        acknowledged = self.program.acknowledged.copy()
        node.quorate("backup", node.disk.path / "backup")
        self.cut("load", is_total=True)
        self.program.acknowledged = acknowledged
        self.begin_again("restore", node.disk.path / "backup")

    def recover(self):
        """Any two nodes of three have all acknowledged writes."""
        self.cut("load", is_total=True)
        survivors = ",".join(str(node.data) for node in self.random.sample(self.nodes, 2))
        self.begin_again("recover", "--from", survivors, "--accept-data-loss")

    def begin_again(self, verb, *options):
        """The node of an interrupted command has all data, or refuses to start. It has no peers to heal
        from."""
        node = self.add_node()
        self.founders = []
        self.nodes = [node]
        begin = lambda: node.execute("quorate", verb, *node.location, *options)
        has_ended = lambda: not node.is_running()
        refuses = lambda: has_ended() or "waits for its cluster" in node.process.output()
        for _ in range(4):
            self.cut(verb, begin, has_ended)
            if node.process.poll() == 0:
                break
            self.start()
            until(lambda: refuses() or self.program.serves(node))
            if not refuses():
                break
            node.wipe()
        else:
            begin()
            until(has_ended)
            self.cut(verb, is_over=has_ended)
        self.verify()

    def cut(self, phase, begin=lambda: None, is_over=lambda: False, nodes=None, is_total=False):
        """Cuts the power of one of `nodes`, or of all nodes, at a call of a phase or else just after that
        phase."""
        nodes = nodes or [self.random.choice(self.nodes)]
        is_total = self.random.random() < 0.6 or is_total
        commits_journal = self.random.random() < 0.5
        self.aim = aim = Aim(
            phase, nodes, self.random.randrange(PHASES[phase][2]), self.nodes if is_total else []
        )
        try:
            begin()
            until(lambda: aim.stopped_call or is_over())
            call = aim.stopped_call
            victims = aim.victims()
            time.sleep(HOLD_SECONDS)
            self.expect_no_healing()
            cut_power(victims, commits_journal)
            self.cuts.append((phase, call))
            print(f"cut of {victims} in {phase}, before: {call}")
        finally:
            self.aim = None
            aim.is_over.set()

    def is_cut_near(self):
        return (aim := self.aim) and (aim.phase == "load" or aim.node)

    def allows(self, node, call):
        """Called by the thread of each node, whose process waits meanwhile."""
        if ".partial" in call:
            self.copied.add(node)
        if "bank" in call:
            time.sleep(PAUSE / 4)  # the transfers make no pauses of their own
        # The zeros of preallocated files would draw most cuts.
        if (aim := self.aim) and "zeros-" not in call:
            aim.on_call(node, call)
        # Each start rewrites the journal. A node that finds it empty stops, and so would show no lost write.
        return self.has_syncs or not call.startswith("sync /data") or call == "sync /data/replies.new"

    def down(self):
        return [node for node in self.nodes if not node.is_running()]

    def start(self):
        for node in self.down():
            self.program.start(node)

    def serves(self, nodes):
        for node in self.nodes:
            assert node.is_running(), f"{node} has ended"
        return all(map(self.program.serves, nodes))

    def verify(self, may_copy=()):
        """Starts the nodes that are down. Only a node whose peer has just shortened its log `may_copy` a
        snapshot."""
        self.start()
        for node in self.nodes:
            until(lambda: self.serves([node]))
        self.program.verify(self.nodes)
        for node in self.nodes:
            member = json.loads((node.data / "identity.json").read_text())["Member"]
            identity = member["cluster"], member["id"]
            assert self.identities.setdefault(node, identity) == identity, f"{node} has a new identity"
            assert node in may_copy or node not in self.copied, f"{node} has needed a copy of the data"
        self.copied.clear()
        self.expect_no_healing()

    def expect_no_healing(self):
        """Peers would hide the loss of a node that heals."""
        for node in self.nodes:
            self.stored_ids.update(re.findall(r"started as a member node=n(\d+)", node.process.output()))

        for node in self.nodes:
            assert node.process.poll() in (None, 0), f"{node} has ended"
            for report in re.findall(".*Q401", node.process.output()):
                # A node that is cut off before it has stored its first ID asks for another one. It has lost
                # nothing, but its peers cannot know that.
                peer = re.search(r"node (\d+) has lost data", report)
                assert peer and peer[1] not in self.stored_ids, f"{node} reports a loss of data: {report}"

            # A cut between a new log and its identity leaves a log without batches, which the next start sets
            # aside. An interrupted restore leaves a log too, beside which no node starts.
            for log in set(node.data.glob("*/*.log")) - set(node.data.glob("unfinished-bootstrap/*")):
                assert not log.read_bytes()[HEADER_BYTES:].strip(b"\0"), f"{node} has set its log aside"
            assert not (node.data / "state-previous").exists(), f"{node} has set its state aside"
