"""Draws the latency of small writes over their throughput, for quorate and openraft."""

from pathlib import Path

from .cases import Case
from .measure import Role, Row

COLORS = {Role.OURS: "tab:blue", Role.PEER: "tab:orange"}
STYLES = {"p99": "o-", "p50": ".:"}


def is_on_curve(case: Case) -> bool:
    return case.feature.name == "write" and case.value_bytes == 256


def draw(rows: list[Row], path: Path) -> None:
    # Only a run with a picture needs matplotlib.
    import matplotlib.pyplot as plot

    plot.rcParams["svg.fonttype"] = "none"
    figure, axes = plot.subplots(figsize=(7, 4), layout="constrained")
    curve = sorted((row for row in rows if is_on_curve(row.case)), key=lambda row: row.case.callers)

    for role, color in COLORS.items():
        sides = {row.case.callers: side for row in curve if (side := row.completed(role))}
        rates = [side.median("rate") for side in sides.values()]
        for percentile, style in STYLES.items():
            latencies = [side.median(f"{percentile}_ms") for side in sides.values()]
            label = f"{curve[0].sides[role].name}, {percentile}"
            axes.loglog(rates, latencies, style, color=color, label=label)

        for callers, side in sides.items():
            point = (side.median("rate"), side.median("p99_ms"))
            axes.annotate(str(callers), point, (-4, 5), textcoords="offset points", ha="right", color=color)

    axes.set(title="Writes of 256 bytes, with the number of callers")
    axes.set(xlabel="throughput (writes a second)", ylabel="latency (ms)")
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.yaxis.set_major_formatter("{x:g}")
    axes.margins(0.1)
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(path, metadata={"Creator": None, "Date": None} if path.suffix == ".svg" else None)
