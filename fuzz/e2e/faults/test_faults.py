"""The fault test on real processes. `docs/internals/guides/checks.md` describes it."""

import collections
import itertools
import json
import math
import shutil
import sys
import time

import pytest

from cluster import ROOT, require
from faults import timeline
from faults.actions import available
from faults.checks import Verdict, waits
from faults.history import select, successes
from faults.hosts import SANDBOX, TOOLS
from faults.subjects import SUBJECTS

# Each round has a timeout of its own.
pytestmark = [pytest.mark.faults, pytest.mark.timeout(0)]

FAULT_SECONDS = 20
ROUND_TIMEOUT = 900
# The timeline ends this long after the first violation. Otherwise a long outage would squeeze it.
SECONDS_AFTER_VIOLATION = 10
# A short run may be one long outage, or miss a kind of fault. A long one has a round for each action.
LONG_RUN_SECONDS = 300


@pytest.mark.parametrize("subject", SUBJECTS)
def test_promises_hold(subject, cluster, seed, pytestconfig, record_property):
    require(*TOOLS, *map(cluster.program, ["quorate", "fault-node", "linearizable"]))
    probe = cluster.run(*SANDBOX, "nft", "add table bridge probe", status=None)
    if probe.returncode != 0:
        pytest.fail(f"this test needs user namespaces and nftables: {probe.stderr}", pytrace=False)

    actions = available(subject)
    seconds = min(pytestconfig.option.duration, FAULT_SECONDS)
    deadline = time.monotonic() + pytestconfig.option.duration
    is_long = pytestconfig.option.duration >= LONG_RUN_SECONDS
    min_rounds = len(actions) if is_long else 1

    summary = Summary()
    for round_seed in itertools.count(seed):
        directory = cluster.directory / f"{subject}-{round_seed}"
        history = run_round(cluster, directory, subject, round_seed, seconds, *actions)
        verdict = Verdict(history, cluster.program("linearizable"))
        summary.add(history, verdict)
        if verdict.violations or (time.monotonic() > deadline and summary.totals["rounds"] >= min_rounds):
            break
        shutil.rmtree(directory)

    summary.publish(record_property)
    if verdict.violations:
        report(verdict, directory, f"-k {subject} --seed={round_seed} --duration={seconds}")
    if is_long:
        assert min(summary.totals.values()) >= min_rounds, "the run has done next to nothing"


def run_round(cluster, directory, *arguments):
    directory.mkdir()
    command = [*SANDBOX, sys.executable, "-m", "faults.round", cluster.programs, *arguments]
    environment = {"PYTHONPATH": ":".join([str(ROOT / "fuzz/e2e"), *sys.path]), "RUST_BACKTRACE": "0"}
    cluster.run(*command, cwd=directory, environment=environment, timeout=ROUND_TIMEOUT)
    return [json.loads(line) for line in (directory / "history.jsonl").read_text().splitlines()]


def report(verdict, directory, options):
    title = f"{directory.name}: {'; '.join(verdict.violations)}"
    evidence = list(itertools.chain(*verdict.violations.values()))
    ends = [max(event["return"] for event in events) for events in verdict.violations.values() if events]
    shown_until = min(ends, default=math.inf) + SECONDS_AFTER_VIOLATION
    (directory / "timeline.svg").write_text(timeline.draw(verdict.history, title, evidence, shown_until))

    command = f"pytest fuzz/e2e/faults/test_faults.py -m faults {options}"
    advice = f"Schedule, history, logs and timeline: {directory}\nThe same round again: {command}"
    pytest.fail(f"{verdict}\n\n{advice}", pytrace=False)


class Summary:
    def __init__(self):
        self.totals = collections.Counter()
        self.faults = collections.Counter()
        self.actions = collections.Counter()
        self.exceptions = collections.Counter()
        self.longest_wait = 0

    def add(self, history, verdict):
        faults = select(history, "fault")
        self.faults.update(fault["name"] for fault in faults)
        self.actions.update(action["name"] for action in select(history, "action"))
        self.exceptions.update(verdict.exceptions)

        def is_under_fault(event):
            return any(fault["call"] < event["return"] < fault["return"] for fault in faults)

        [effects] = select(history, "effects")
        self.totals["rounds"] += 1
        self.totals["dropped packets"] += effects["drops"]
        self.totals["hanging connections"] += effects["hangs"]
        self.totals["delayed syncs"] += effects["delays"]
        for op in ["append", "read", "acquire"]:
            self.totals[f"{op}s under faults"] += sum(map(is_under_fault, successes(history, op)))

        for seconds, _ in waits(history):
            self.longest_wait = max(self.longest_wait, seconds)

    def publish(self, record_property):
        for title in ["totals", "faults", "actions", "exceptions"]:
            counts = [f"{name} ({count})" for name, count in sorted(getattr(self, title).items())]
            record_property(title, ", ".join(counts) or "none")
        record_property("longest wait for service", f"{self.longest_wait:.1f} s")
