"""The checks of a history. They rest on the test's own record, and never on the status of a node."""

import collections
import itertools
import json
import subprocess
import sys

from cluster import TIMEOUT
from faults.history import describe, select, successes

INJECTED_PANIC = "the test has deployed a defective release"
MIN_SUCCESSES = {"append": 10, "read": 10, "acquire": 3}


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
        overlaps = was_held and second["return"] < first["until"]
        restore = overlaps and self.restore_between(min(first["call"], second["call"]), second["return"])

        if restore:
            self.exceptions[f"{restore}: a lease of the old cluster overlaps a new one"] += 1
        elif overlaps:
            self.fail("a lock has two holders", first, second)

        is_later = first["return"] < second["call"] or (was_held and not overlaps)
        if first["token"] == second["token"] or (is_later and second["token"] < first["token"]):
            self.fail("a fencing token does not rise", first, second)

    def check_lists(self, checker, timeout):
        """Each list is linearizable. The model has backups, so a restore may lose only the later writes."""
        appends = [append for append in select(self.history, "append") if append["ok"] is not False]
        shared = successes(self.history, "backup", "restore")
        lists = [events + shared for events in by_key(appends + successes(self.history, "read"))]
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

        for step in select(self.history, "step"):
            if step["name"] == "remove" and step["node"] == event["node"] and step["call"] < event["call"]:
                return "remove: the removed node stops"

        faults = {
            fault["name"]
            for fault in select(self.history, "fault")
            if event["node"] in fault["nodes"]
            if fault["call"] < event["call"] and event["started"] < fault["return"]
        }
        if "panicking-release" in faults:
            return "panicking-release: the node stops"
        if "old-data" in faults:
            return "old-data: the node of a replaced cluster stops"
        if "full-disk" in faults and event["was_empty"]:
            return "full-disk: a node without data stops"
        # A documented limit: see `docs/library/guides/monitoring.md`.
        if "full-disk" in faults and event["has_redb"]:
            return "full-disk: a node with its state in redb stops"
        return None

    def check_service(self):
        if outages := select(self.history, "outage"):
            self.fail("the outage has outlasted the faults", *outages)

    def check_activity(self):
        if not (has_enough_successes(self.history) and successes(self.history, "fault")):
            self.fail("the round has done next to nothing")


def has_enough_successes(history):
    return all(len(successes(history, op)) >= count for op, count in MIN_SUCCESSES.items())


def by_key(events):
    groups = collections.defaultdict(list)
    for event in events:
        groups[event["key"]].append(event)
    return groups.values()


def open_if_unknown(event):
    """An append with an unknown outcome may take effect at any later time."""
    return event if event["ok"] else event | {"return": sys.maxsize}
