"""The checks of a history. They rest on the test's own record, and never on the status of a node."""

import collections
import itertools
import json
import math
import signal
import subprocess
import sys

from cluster import TIMEOUT
from faults.history import describe, select, successes
from faults.nemesis import NETWORK_FAULTS

INJECTED_PANIC = "the test has deployed a defective release"
MIN_SUCCESSES = {"append": 10, "read": 10, "acquire": 3}
# The longest time without a write while neither a fault nor the operator disturbs a node.
OUTAGE_SECONDS = 20
# A node may still be starting or resuming for this long after a fault.
AFTERMATH_SECONDS = 5
# The test sends these. Any other signal that ends a node is a crash.
SENT_SIGNALS = {signal.SIGTERM, signal.SIGKILL}


class Verdict:
    def __init__(self, history, checker, timeout=TIMEOUT):
        self.history = history
        # The first events that show each kind of violation.
        self.violations = {}
        # Each name has the form "injected fault: tolerated result".
        self.exceptions = collections.Counter()

        self.check_one_cluster()
        self.check_locks()
        self.check_lists(checker, timeout)
        self.check_exits()
        self.check_shutdowns()
        self.check_service()
        self.check_activity()

    def __str__(self):
        paragraphs = [[f"{name}:", *map(describe, events)] for name, events in self.violations.items()]
        return "\n".join(itertools.chain(*paragraphs))

    def fail(self, name, *events):
        self.violations.setdefault(name, events)

    def restore_between(self, start, end):
        restores = select(self.history, "restore")
        return next((restore["name"] for restore in restores if start <= restore["call"] <= end), None)

    def check_one_cluster(self):
        """After the faults, each node sees the writes that each other node has acknowledged."""
        answers = select(self.history, "roll-call")
        everyone = {answer["node"] for answer in answers}
        if any(everyone - set(answer["sees"]) for answer in answers):
            self.fail("several clusters serve", *answers)

    def check_locks(self):
        for grants in by_key(successes(self.history, "acquire")):
            grants.sort(key=lambda grant: grant["return"])
            for first, second in itertools.combinations(grants, 2):
                self.check_grants(first, second)

    def check_grants(self, first, second):
        # A grant that arrives after the end of its lease was never held, and may be the older one.
        was_held = second["return"] < second["until"]
        was_asked_later = first["return"] < second["call"]
        overlaps = (was_held or was_asked_later) and second["return"] < first["until"]
        restore = overlaps and self.restore_between(min(first["call"], second["call"]), second["return"])

        if restore:
            self.exceptions[f"{restore}: a lease of the old cluster overlaps a new one"] += 1
        elif overlaps:
            self.fail("a lock has two holders", first, second)

        is_later = was_asked_later or (was_held and not overlaps)
        if first["token"] == second["token"] or (is_later and second["token"] < first["token"]):
            self.fail("a fencing token does not rise", first, second)

    def check_lists(self, checker, timeout):
        """Each list is linearizable. The model has backups, so a restore may lose only the later writes."""
        reads = successes(self.history, "read")
        seen = {item for read in reads for item in read["value"]}

        # An append with an unknown outcome that no read shows explains nothing, but multiplies the orders.
        def matters(append):
            return append["ok"] or (append["ok"] is None and append["value"] in seen)

        appends = list(filter(matters, select(self.history, "append")))
        shared = successes(self.history, "backup", "restore")
        lists = [events + shared for events in by_key(appends + reads)]
        lines = "".join(f"{json.dumps([open_if_unknown(event) for event in events])}\n" for events in lists)

        try:
            answers = subprocess.check_output([checker], input=lines, text=True, timeout=timeout)
        except subprocess.TimeoutExpired:
            self.fail("the search for a linearization has timed out")
            return

        for events, answer in zip(lists, answers.split(), strict=True):
            events.sort(key=lambda event: event["call"])
            if answer == "true":
                self.count_lost_appends(events)
            else:
                self.fail("a list is not linearizable", *events)

    def count_lost_appends(self, events):
        for append, read in itertools.product(successes(events, "append"), select(events, "read")[-1:]):
            if append["return"] < read["call"] and append["value"] not in read["value"]:
                restore = self.restore_between(append["call"], read["return"])
                self.exceptions[f"{restore}: a later append is lost"] += 1

    def check_exits(self):
        for panic in select(self.history, "panic"):
            if INJECTED_PANIC in panic["said"]:
                self.exceptions["panicking-release: `apply` panics"] += 1
            else:
                self.fail("a node has panicked", panic)

        for event in select(self.history, "exit"):
            if exception := self.excuse(event):
                self.exceptions[exception] += 1
            else:
                self.fail("a node has exited", event)

    def excuse(self, event):
        # Nothing excuses the end by a signal, such as an abort.
        if event["status"] < 0:
            return None

        if self.follows_removal(event):
            return "remove: the removed node stops"

        faults = self.faults_of(event["node"], event["started"], event["call"])
        if "panicking-release" in faults:
            return "panicking-release: the node stops"
        if "changed-type" in faults:
            return "changed-type: the node stops"
        if "old-data" in faults:
            return "old-data: the node of a replaced cluster stops"

        # Another fault, such as a pause, may delay the exit.
        recent_faults = self.faults_of(event["node"], event["call"] - OUTAGE_SECONDS, event["call"])
        had_full_disk = "full-disk" in faults and recent_faults
        if had_full_disk and event["was_empty"]:
            return "full-disk: a node without data stops"
        # A documented limit: see `docs/library/guides/monitoring.md`.
        if had_full_disk and event["has_redb"]:
            return "full-disk: a node with its state in redb stops"
        return None

    def check_shutdowns(self):
        for event in select(self.history, "shutdown"):
            if event["status"] == 0:
                continue

            faults = self.faults_of(event["node"], event["call"] - AFTERMATH_SECONDS, event["return"])
            causes = faults - set(NETWORK_FAULTS)
            has_hung = event["status"] is None
            if not has_hung and event["status"] < 0 and -event["status"] not in SENT_SIGNALS:
                self.fail("a shutdown has failed", event)
            elif causes:
                self.exceptions[f"{min(causes)}: a shutdown fails"] += 1
            elif not has_hung and self.follows_removal(event):
                self.exceptions["remove: the removed node stops"] += 1
            else:
                self.fail("a shutdown has failed", event)

    def follows_removal(self, event):
        removals = [step for step in select(self.history, "step") if step["name"] == "remove"]
        return any(step["node"] == event["node"] and step["call"] < event["call"] for step in removals)

    def faults_of(self, node, start, end):
        own = [fault for fault in select(self.history, "fault") if node in fault["nodes"]]
        return {fault["name"] for fault in own if fault["call"] < end and start < fault["return"]}

    def check_service(self):
        if overdue := [event for seconds, event in waits(self.history) if seconds > OUTAGE_SECONDS]:
            self.fail("the outage has outlasted the faults", *overdue)
        if outages := select(self.history, "outage"):
            self.fail("the outage has outlasted the faults", *outages)

    def check_activity(self):
        if not (has_enough_successes(self.history) and successes(self.history, "fault")):
            self.fail("the round has done next to nothing")


def has_enough_successes(history):
    return all(len(successes(history, op)) >= count for op, count in MIN_SUCCESSES.items())


def waits(history):
    """Each time after the faults without a write or a step of the operator, and the event that ends it."""
    since = max((fault["return"] for fault in select(history, "fault")), default=math.inf)
    for event in sorted(successes(history, "append", "step"), key=lambda event: event["return"]):
        if event["return"] > since:
            yield event["return"] - since, event
            since = event["return"]


def by_key(events):
    groups = collections.defaultdict(list)
    for event in events:
        groups[event["key"]].append(event)
    return groups.values()


def open_if_unknown(event):
    """An append with an unknown outcome may take effect at any later time."""
    return event if event["ok"] else event | {"return": sys.maxsize}
