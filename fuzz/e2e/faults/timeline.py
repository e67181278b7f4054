"""A picture of a history, with a lane for the operator and for each node. Each mark has a tooltip."""

import collections
import html

from faults.history import describe

LEFT = 200
TOP = 60
WIDTH = 1200
ROW = 16
REQUESTS = ["append", "read", "acquire"]
OUTCOMES = {True: "#009e73", None: "#e69f00", False: "#999999"}
BARS = {"action": "#b3d9f2", "fault": "#f2c6de"}
LEGEND = (
    "Green: succeeded. Orange: outcome unknown. Grey: refused. Pink: fault. Blue: action of the operator. "
    "Black: other events. Red ring: evidence of a violation."
)


def rows_of(history):
    """The events of each row, by the node's number and the row's label. The operator has the number 0."""
    rows = collections.defaultdict(list)
    for event in history:
        label = event["name"] if event["op"] in ("fault", "action", "step") else event["op"]
        for node in event.get("nodes", [event.get("node", 0)]):
            rows[node, label].append(event)
    return sorted(rows.items(), key=lambda row: (row[0][0], row[0][1] not in REQUESTS, row[0][1]))


def mark(event, y, scale, is_evidence):
    call = LEFT + event["call"] * scale
    end = LEFT + event["return"] * scale
    colour = BARS.get(event["op"]) or (OUTCOMES[event["ok"]] if event["op"] in REQUESTS else "black")

    thickness = ROW - 4 if event["op"] in BARS else 1
    shapes = f'<path d="M{call:.1f} {y}H{end:.1f}" stroke-width="{thickness}"/>'
    shapes += f'<path d="M{end:.1f} {y - 5}v10" stroke-width="1.5"/>'
    if is_evidence:
        shapes += f'<circle cx="{end:.1f}" cy="{y}" r="7" fill="none" stroke="red" stroke-width="2"/>'
    return f'<g stroke="{colour}"><title>{html.escape(describe(event))}</title>{shapes}</g>'


def draw(history, title, evidence, until):
    """Returns the text of an SVG file, with the events that begin before `until`."""
    rows = rows_of(event for event in history if event["call"] < until and event["op"] != "effects")
    seconds = min(max(event["return"] for event in history), until)
    scale = WIDTH / seconds
    bottom = TOP + ROW * len(rows)

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + WIDTH + 20}" height="{bottom + 30}"',
        ' font-family="sans-serif" font-size="11"><rect width="100%" height="100%" fill="white"/>',
        f'<text x="8" y="22" font-size="15">{html.escape(title)}</text><text x="8" y="42">{LEGEND}</text>',
    ]
    for second in range(0, int(seconds) + 1, 5):
        x = round(LEFT + second * scale)
        parts.append(f'<path d="M{x} {TOP}V{bottom}" stroke="#e5e5e5"/>')
        parts.append(f'<text x="{x}" y="{bottom + 16}" text-anchor="middle">{second} s</text>')

    lane = None
    for index, ((node, label), events) in enumerate(rows):
        y = TOP + ROW * index + ROW // 2
        if node != lane:
            lane = node
            name = f"node {node}" if node else "operator"
            parts.append(f'<path d="M8 {y - ROW // 2}H{LEFT + WIDTH}" stroke="#888888"/>')
            parts.append(f'<text x="8" y="{y + 4}" font-weight="bold">{name}</text>')

        parts.append(f'<text x="{LEFT - 6}" y="{y + 4}" text-anchor="end">{label}</text>')
        parts += [mark(event, y, scale, event in evidence) for event in events]
    return "\n".join([*parts, "</svg>"])
