"""The record of a round, from which the checks and the timeline work."""

import contextlib
import json
import time


class Failure(Exception):
    """A request has failed, and may have taken effect."""


class Refusal(Failure):
    """A request has failed, and must never take effect."""


class History(list):
    """Requests, faults and actions, each with the times of its `call` and its `return` in seconds.

    `ok` is true after a success, false after a refusal, and `None` if the outcome is unknown.
    """

    def __init__(self):
        super().__init__()
        self.origin = time.monotonic()

    def now(self):
        return round(time.monotonic() - self.origin, 6)

    @contextlib.contextmanager
    def record(self, op, **fields):
        event = {"op": op, **fields, "ok": None, "call": self.now()}
        try:
            yield event
            event["ok"] = True
        except Failure as error:
            event["ok"] = False if isinstance(error, Refusal) else None
            event["error"] = str(error)
            raise
        finally:
            event["return"] = self.now()
            self.append(event)

    def note(self, op, **fields):
        now = self.now()
        self.append({"op": op, **fields, "ok": True, "call": now, "return": now})

    def save(self, directory):
        self.sort(key=lambda event: event["call"])
        schedule = select(self, "fault", "action", "step", "shutdown", "exit")
        (directory / "history.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in self))
        (directory / "schedule.txt").write_text("".join(f"{describe(event)}\n" for event in schedule))


def select(history, *ops):
    return [event for event in history if event["op"] in ops]


def successes(history, *ops):
    return [event for event in select(history, *ops) if event["ok"]]


def describe(event):
    fields = [f"{name}={event[name]}" for name in event if name not in ("op", "ok", "call", "return")]
    return f"{event['call']:7.3f} to {event['return']:7.3f} s  {event['op']} {' '.join(fields)}"
