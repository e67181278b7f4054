"""Formats results as Markdown, for `docs/comparison.md`, or as JSON."""

import dataclasses
import json
import statistics
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from .cases import Case
from .measure import Plan, Role, Row, Side, systems_of

FIGURES = {"rate": "ops/s", "p50_ms": "p50, ms", "p99_ms": "p99, ms", "cpu_us": "CPU, µs"}


@dataclass(frozen=True)
class Column:
    title: str
    cell: Callable[[Row], str]
    is_text: bool = False


class Table:
    """Has the columns that its cases need, so that each row can be printed as soon as it is measured."""

    def __init__(self, cases: list[Case], plan: Plan) -> None:
        systems = [systems_of(case, plan.has_peers) for case in cases]
        peers = {roles[Role.PEER].name for roles in systems if Role.PEER in roles}

        self._columns = [
            Column("operation", lambda row: row.case.feature.title, is_text=True),
            Column("callers", lambda row: f"{row.case.callers:,}"),
            Column("bytes", lambda row: f"{row.case.value_bytes:,}"),
            *(_median(title, Role.OURS, figure) for figure, title in FIGURES.items()),
        ]
        if len(peers) > 1:
            self._columns.append(Column("peer", lambda row: row.sides[Role.PEER].name, is_text=True))
        if peers:
            self._columns += _peer_columns(min(peers) if len(peers) == 1 else "peer")
        if any(Role.FLOOR in roles for roles in systems):
            self._columns.append(_ratio("upper bound", Role.FLOOR, Role.PEER))
        if plan.baseline:
            self._columns += _baseline_columns(str(plan.baseline.commit))

    def heading(self) -> str:
        rule = "".join("---|" if column.is_text else "--:|" for column in self._columns)
        return f"{_line([column.title for column in self._columns])}\n|{rule}"

    def line(self, row: Row) -> str:
        return _line([column.cell(row) for column in self._columns])


def notes(rows: list[Row]) -> Iterator[str]:
    """Yields the failures, and how often both libraries have taken snapshots."""
    for row in rows:
        for side in row.sides.values():
            if side.failure:
                yield f"- `{row.case}` fails on {side.name}: {side.failure}"

    writes = [row for row in rows if row.case.feature.operation == "put" and Role.FLOOR in row.sides]
    for size in sorted({row.case.value_bytes for row in writes}):
        ours, theirs = (
            _snapshots([row.sides[role] for row in writes if row.case.value_bytes == size])
            for role in (Role.OURS, Role.PEER)
        )
        yield f"- Snapshots with {size:,} bytes: {ours}, and {theirs}."


def as_json(row: Row) -> str:
    sides = {role.value: dataclasses.asdict(side) for role, side in row.sides.items()}
    return json.dumps({"case": str(row.case), **sides})


def _snapshots(sides: list[Side]) -> str:
    snapshots = sum(side.snapshots for side in sides)
    writes = sum(figures.count for side in sides for figures in side.rounds)
    return f"{sides[0].name} took {snapshots} in {_number(writes)} writes"


def _peer_columns(name: str) -> list[Column]:
    return [
        _median(f"{name}, ops/s", Role.PEER, "rate"),
        *(_median(FIGURES[figure], Role.PEER, figure) for figure in ("p99_ms", "cpu_us")),
        _ratio("ratio (range)", Role.OURS, Role.PEER, has_range=True),
    ]


def _baseline_columns(commit: str) -> list[Column]:
    return [
        _median(f"{commit}, ops/s", Role.BASELINE, "rate"),
        _ratio("ratio (range)", Role.OURS, Role.BASELINE, has_range=True),
        _ratio("ratio of p50", Role.OURS, Role.BASELINE, "p50_ms"),
    ]


def _median(title: str, role: Role, figure: str) -> Column:
    def cell(row: Row) -> str:
        side = row.completed(role)
        return _number(side.median(figure)) if side else "fails"

    return Column(title, cell)


def _ratio(title: str, above: Role, below: Role, figure: str = "rate", has_range: bool = False) -> Column:
    def cell(row: Row) -> str:
        first, second = row.completed(above), row.completed(below)
        if not first or not second:
            return ""

        ratios = first.ratios(second, figure)
        extremes = f" ({min(ratios):.2f} to {max(ratios):.2f})" if has_range else ""
        return f"{statistics.median(ratios):.2f}{extremes}"

    return Column(title, cell)


def _number(value: float) -> str:
    """Three significant digits, and two below 10. Further ones would be noise."""
    return f"{float(f'{value:.3g}'):,.0f}" if value >= 9.95 else f"{value:#.2g}"


def _line(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"
