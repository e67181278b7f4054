"""The cases: which features are measured, with which loads, and beside which other systems."""

import enum
import re
from dataclasses import dataclass, replace

MAX_CALLERS = 4096
MAX_BYTES = 1_000_000


class Nodes(enum.Enum):
    """The processes that serve a load."""

    PROGRAM = enum.auto()
    """Three processes of the system's own program."""
    SERVER = enum.auto()
    ETCD = enum.auto()
    NONE = enum.auto()


@dataclass(frozen=True)
class System:
    name: str
    program: str
    nodes: Nodes = Nodes.PROGRAM
    has_client: bool = False
    """The load runs in a further process, and not in the leader."""
    has_databases: bool = False
    is_far: bool = False
    """Relays delay each message between nodes by 1 ms, and quorate uses TLS."""


@dataclass(frozen=True)
class Feature:
    name: str
    title: str
    operation: str
    ours: System
    loads: tuple[tuple[int, int], ...]
    """The callers and the bytes of the default cases."""
    peer: System | None = None
    floor: System | None = None


@dataclass(frozen=True)
class Case:
    feature: Feature
    callers: int
    value_bytes: int

    def __str__(self) -> str:
        return f"{self.feature.name}:{self.callers}:{self.value_bytes}"


def quorate(program: str, *, has_client: bool = False, has_databases: bool = False) -> System:
    return System("quorate", program, has_client=has_client, has_databases=has_databases)


def grid(many: int = 250, small: int = 256) -> tuple[tuple[int, int], ...]:
    """One caller and many, each with a small input and with one that is ten times larger."""
    return tuple((callers, size) for callers in (1, many) for size in (small, 10 * small))


REPLICA = quorate("on-quorate")
CLIENT = quorate("on-quorate", has_client=True)
SERVER = System("quorate", "on-server", Nodes.SERVER, has_client=True)
ETCD = System("etcd", "on-etcd", Nodes.ETCD, has_client=True)
POSTGRES = System("plain SQL", "on-postgres", Nodes.NONE, has_client=True, has_databases=True)
OPENRAFT = System("openraft", "on-openraft")
FLOOR = System("floor", "floor")


def beside_openraft(name: str, title: str, operation: str, ours: System, *loads: tuple[int, int]) -> Feature:
    peer, floor = (replace(system, is_far=ours.is_far) for system in (OPENRAFT, FLOOR))
    return Feature(name, title, operation, ours, loads, peer, floor)


CURVE = [(callers, 256) for callers in (1, 16, 64, 256, 1024, 4096)]
FAR = replace(REPLICA, is_far=True)
# The server takes names of locks of up to 64 bytes, and a payload of a saga has at most 1 KiB.
LOCK_BYTES = 6
SAGA_BYTES = 100

GROUPS = {
    "openraft": [
        beside_openraft("write", "write", "put", REPLICA, *CURVE, (64, 16384)),
        beside_openraft("read", "linearizable read", "length", REPLICA, (1, 256), (256, 256)),
        beside_openraft("far-write", "write, 1 ms apart", "put", FAR, (1, 256), (256, 256)),
        beside_openraft("client-write", "write from a `Client`", "put", CLIENT, (256, 256)),
        beside_openraft("client-read", "read from a `Client`", "length", CLIENT, (256, 256)),
    ],
    "library": [
        Feature("command", "`command` in the leader", "put", REPLICA, grid()),
        Feature("keys", "with an idempotency key", "put-with-key", REPLICA, grid()),
        Feature("threads", "on threads", "put", quorate("on-threads"), grid()),
        Feature("redb", "in redb", "put", quorate("on-redb"), grid()),
        Feature("shards", "to three shards", "put", quorate("on-shards", has_client=True), grid()),
        Feature("query", "`query` from a `Client`", "get", CLIENT, grid()),
        Feature("transaction", "transaction in memory", "transact", quorate("on-transactions"), grid()),
        Feature("saga", "saga of two steps", "saga", quorate("on-sagas"), grid(small=SAGA_BYTES)),
    ],
    "services": [
        Feature(
            "postgres",
            "transaction on PostgreSQL",
            "transact",
            quorate("on-transactions", has_databases=True),
            grid(many=25),
            POSTGRES,
        ),
        Feature("lock", "lock and release", "lock", CLIENT, grid(small=LOCK_BYTES), ETCD),
        Feature(
            "watch",
            "put that 100 watches see",
            "watched-put",
            quorate("on-watches", has_client=True),
            grid(),
            ETCD,
        ),
    ],
    "server": [
        Feature("server-put", "put", "put", SERVER, grid(64), ETCD),
        Feature("server-get", "get", "get", SERVER, grid(64), ETCD),
        Feature("server-lock", "lock and release", "lock", SERVER, grid(64, LOCK_BYTES), ETCD),
        # With one caller, this would be the feature above.
        Feature(
            "server-contended", "contended lock", "contended-lock", SERVER, grid(16, LOCK_BYTES)[2:], ETCD
        ),
    ],
}
FEATURES = {feature.name: feature for features in GROUPS.values() for feature in features}


def group_of(case: Case) -> str:
    return next(name for name, features in GROUPS.items() if case.feature in features)


def parse(text: str) -> list[Case]:
    """Returns the cases of a group, or of `FEATURE[:CALLERS[:BYTES]]`. Raises `ValueError` for other text."""
    if text in GROUPS:
        return [case for feature in GROUPS[text] for case in parse(feature.name)]

    match = re.fullmatch(r"([a-z-]+)(?::([1-9]\d*)(?::([1-9]\d*))?)?", text)
    if not match or match[1] not in FEATURES:
        raise ValueError(f"'{text}' is no group, study or FEATURE[:CALLERS[:BYTES]]: see --help")

    feature = FEATURES[match[1]]
    loads = [(int(match[2] or callers), int(match[3] or size)) for callers, size in feature.loads]
    if any(callers > MAX_CALLERS or size > MAX_BYTES for callers, size in loads):
        raise ValueError(f"'{text}' is too large: use at most {MAX_CALLERS} callers and {MAX_BYTES} bytes")
    return [Case(feature, *load) for load in dict.fromkeys(loads)]
