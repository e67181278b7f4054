"""Runs the systems of a case in turns, so that other work on the host slows all of them alike."""

import contextlib
import enum
import statistics
from collections.abc import Iterator
from dataclasses import dataclass, field

from .build import Build
from .cases import Case, System
from .clusters import Cluster, Figures
from .processes import Failure


class Role(str, enum.Enum):
    OURS = "quorate"
    PEER = "peer"
    FLOOR = "floor"
    BASELINE = "baseline"


@dataclass
class Side:
    """The results of one system in one case."""

    name: str
    rounds: list[Figures] = field(default_factory=list)
    failure: str | None = None
    snapshots: int = 0

    def median(self, figure: str) -> float:
        return statistics.median(float(getattr(figures, figure)) for figures in self.rounds)

    def ratios(self, other: "Side", figure: str = "rate") -> list[float]:
        pairs = zip(self.rounds, other.rounds, strict=True)
        return [getattr(own, figure) / getattr(theirs, figure) for own, theirs in pairs]


@dataclass
class Row:
    case: Case
    sides: dict[Role, Side]

    def completed(self, role: Role) -> Side | None:
        side = self.sides.get(role)
        return side if side and not side.failure else None


def systems_of(case: Case, has_peers: bool) -> dict[Role, System]:
    others = {Role.PEER: case.feature.peer, Role.FLOOR: case.feature.floor} if has_peers else {}
    return {Role.OURS: case.feature.ours} | {role: system for role, system in others.items() if system}


@dataclass(frozen=True)
class Plan:
    checkout: Build
    baseline: Build | None
    has_peers: bool
    seconds: float
    rounds: int

    def measure(self, case: Case) -> Row:
        """Gives each system a new cluster."""
        systems = systems_of(case, self.has_peers)
        entrants = {role: (system, self.checkout) for role, system in systems.items()}
        if self.baseline:
            entrants[Role.BASELINE] = (case.feature.ours, self.baseline)

        sides = {role: Side(build.commit or system.name) for role, (system, build) in entrants.items()}
        with contextlib.ExitStack() as stack:
            clusters = {}
            for role, (system, build) in entrants.items():
                if build.has(system):
                    clusters[role] = stack.enter_context(Cluster(system, build, case))
                else:
                    sides[role].failure = "does not compile"
            self._take_turns([(sides[role], cluster) for role, cluster in clusters.items()])
        return Row(case, sides)

    def _take_turns(self, turns: list[tuple[Side, Cluster]]) -> None:
        for side, cluster in turns:
            with _unless_it_fails(side, cluster):
                cluster.start()

        for side, cluster in _running(turns):
            with _unless_it_fails(side, cluster):
                cluster.warm_up()

        for number in range(self.rounds):
            # A cluster may still write after its load, so no other one always follows it.
            for side, cluster in _running(turns[::-1] if number % 2 else turns):
                with _unless_it_fails(side, cluster):
                    side.rounds.append(cluster.measure(self.seconds))

        for side, cluster in turns:
            side.snapshots = len(cluster.snapshots)


def _running(turns: list[tuple[Side, Cluster]]) -> list[tuple[Side, Cluster]]:
    return [(side, cluster) for side, cluster in turns if not side.failure]


@contextlib.contextmanager
def _unless_it_fails(side: Side, cluster: Cluster) -> Iterator[None]:
    """Records a failure, and stops the cluster, whose remaining work would slow the others."""
    try:
        yield
    except Failure as failure:
        side.failure = str(failure)
        cluster.close()
