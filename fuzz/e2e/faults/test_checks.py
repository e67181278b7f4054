"""The checks of the fault test, on forged histories."""

import pytest

from faults.checks import INJECTED_PANIC, Verdict

pytestmark = pytest.mark.faults


def event(op, call, end=None, **fields):
    return {"op": op, "ok": True, "node": 1, "call": call, "return": end or call + 0.5, **fields}


def append(call, item, **fields):
    return event("append", call, key="list", value=item, **fields)


def read(call, *items):
    return event("read", call, key="list", value=items)


def grant(call, token, until, **fields):
    return event("acquire", call, key="lock", token=token, until=until, **fields)


def exited(call, **facts):
    return event("exit", call, status=1, started=call - 1, was_empty=False, has_redb=False) | facts


BACKUP = event("backup", 2)
RESTORE = event("restore", 4, name="restore")
FULL_DISK = event("fault", 1, end=3, name="full-disk", nodes=[1])
REMOVAL = event("step", 1, name="remove")

ACTIVITY = [
    event("fault", 100, name="pause", nodes=[1]),
    *[event("read", 100, key=key, value=[]) for key in range(10)],
    *[event("append", 101, key=key, value=1) for key in range(10)],
    *[event("acquire", 102, key=key, token=1, until=0) for key in range(10)],
]

ILLEGAL = {
    "a list is not linearizable": {
        "stale read": [append(1, 1), read(2), read(3, 1)],
        "lost append": [append(1, 1), append(2, 2), read(3, 2)],
        "repeated append": [append(1, 1, ok=None), read(2, 1, 1)],
        "reordered appends": [append(1, 1), append(2, 2), read(3, 2, 1)],
        "effect of a refusal": [append(1, 1, ok=False), read(2, 1)],
        "effect that is undone": [append(1, 1, ok=None), read(2, 1), read(3)],
        "restore loses an earlier append": [append(1, 1), BACKUP, RESTORE, read(5)],
        "restore keeps a later append": [BACKUP, append(3, 1), RESTORE, read(5, 1)],
        "loss after a restore": [BACKUP, RESTORE, append(5, 1), read(6)],
    },
    "a lock has two holders": {
        "overlap": [grant(1, 1, until=3), grant(2, 2, until=4)],
        "grant that is never renewed": [grant(1, 1, until=5), grant(2, 2, until=0)],
        "overlap after a restore": [RESTORE, grant(5, 1, until=7), grant(6, 2, until=8)],
    },
    "a fencing token does not rise": {
        "equal token": [grant(1, 1, until=0), grant(1, 1, until=0)],
        "lower token of a waiter": [grant(1, 2, until=2), grant(1, 1, until=4, end=3)],
        "lower token after a restore": [grant(1, 2, until=2), RESTORE, grant(5, 1, until=0)],
    },
    "several clusters serve": {
        "unseen write": [event("roll-call", 1, sees=[1, 2]), event("roll-call", 2, node=2, sees=[2])],
    },
    "a node has exited": {
        "exit with data on a full disk": [FULL_DISK, exited(2)],
        "exit after a full disk": [FULL_DISK, exited(5, was_empty=True, has_redb=True)],
        "exit long after a full disk": [FULL_DISK, exited(80, started=0, has_redb=True)],
        "exit of another node": [FULL_DISK, REMOVAL, exited(2, node=2, was_empty=True)],
        "abort of a removed node": [REMOVAL, exited(2, status=-6)],
    },
    "a node has panicked": {"panic": [event("panic", 1, said="index out of bounds")]},
    "the outage has outlasted the faults": {
        "no service": [event("outage", 1)],
        "late service": [append(125, 1)],
    },
    "a shutdown has failed": {
        "hang in a partition": [FULL_DISK | {"name": "partition"}, event("shutdown", 2, status=None)],
        "hang of a removed node": [REMOVAL, event("shutdown", 2, status=None)],
        "abort on a full disk": [FULL_DISK, event("shutdown", 2, status=-6)],
        "error long after a fault": [FULL_DISK, event("shutdown", 9, status=1)],
    },
}

LEGAL = {
    "concurrent appends": [append(1, 1), append(1, 2), read(2, 2, 1)],
    "unknown outcomes": [append(1, 1, ok=None), append(1, 2, ok=None), read(2), read(3, 2)],
    "many unknown outcomes": [*[append(1, item, ok=None) for item in range(30)], read(2)],
    "grant that arrives after its lease": [grant(1, 1, until=0, end=6), grant(5, 2, until=7)],
}

EXCUSED = {
    "restore: a later append is lost": [append(1, 1), BACKUP, append(3, 2), RESTORE, read(5, 1)],
    "restore: a lease of the old cluster overlaps a new one": [grant(3, 1, 6), RESTORE, grant(5, 2, 7)],
    "full-disk: a node without data stops": [FULL_DISK, exited(2, was_empty=True)],
    "full-disk: a node with its state in redb stops": [FULL_DISK, exited(2, has_redb=True)],
    "full-disk: a shutdown fails": [FULL_DISK, event("shutdown", 2, status=1)],
    "remove: the removed node stops": [REMOVAL, exited(2)],
    "old-data: the node of a replaced cluster stops": [FULL_DISK | {"name": "old-data"}, exited(2)],
    "panicking-release: the node stops": [FULL_DISK | {"name": "panicking-release"}, exited(2)],
    "changed-type: the node stops": [FULL_DISK | {"name": "changed-type"}, exited(2)],
    "panicking-release: `apply` panics": [event("panic", 1, said=INJECTED_PANIC)],
}


@pytest.fixture
def checker(cluster):
    return cluster.program("linearizable")


@pytest.mark.parametrize("violation, case", [(name, case) for name in ILLEGAL for case in ILLEGAL[name]])
def test_violation_is_found(violation, case, checker):
    assert list(Verdict(ILLEGAL[violation][case] + ACTIVITY, checker).violations) == [violation]


@pytest.mark.parametrize("case", LEGAL)
def test_legal_history_needs_no_exception(case, checker):
    verdict = Verdict(LEGAL[case] + ACTIVITY, checker)
    assert not verdict.violations
    assert not verdict.exceptions


@pytest.mark.parametrize("exception", EXCUSED)
def test_exception_is_counted(exception, checker):
    verdict = Verdict(EXCUSED[exception] + ACTIVITY, checker)
    assert not verdict.violations
    assert verdict.exceptions == {exception: 1}


@pytest.mark.parametrize("missing", ["fault", "read", "append", "acquire"])
def test_idle_round_fails(missing, checker):
    history = [event for event in ACTIVITY if event["op"] != missing]
    assert list(Verdict(history, checker).violations) == ["the round has done next to nothing"]


def test_timeout_of_the_search_is_no_pass(checker):
    # The search would have to try all orders of 30 appends.
    history = [append(1, item) for item in range(30)] + [read(2)]
    verdict = Verdict(history + ACTIVITY, checker, timeout=0.1)
    assert list(verdict.violations) == ["the search for a linearization has timed out"]
