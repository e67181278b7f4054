"""Timers that run beside the commands of the load, and their check on each node."""

import itertools

from cluster import until

EXPIRY_MS = 100


class ExpiringKeys:
    """The timers of the server."""

    def __init__(self):
        self.numbers = itertools.count()
        self.started = []

    def start(self, connection):
        key = f"timer-{next(self.numbers)}"
        connection.request("SET", key, "", "PX", EXPIRY_MS)
        self.started.append(key)

    def check(self, connection):
        """Each timer that has started expires."""
        keys = list(until(lambda: self.started))
        until(lambda: connection.request("EXISTS", *keys) == 0)


class Ticks:
    """The timers of `faults/programs/node.rs`, which append the index of their tick to a text."""

    def __init__(self):
        self.text = ""

    def start(self, connection):
        connection.append("timer", "")

    def check(self, connection):
        """Further timers fire, and no release or replay gives an earlier one another index."""

        def changed_text():
            text = connection.read("timer") or ""
            return text != self.text and text

        text = until(changed_text)
        assert text.startswith(self.text)
        indexes = [int(word) for word in text.split()]
        assert indexes == sorted(set(indexes))
        self.text = text


def timers_of(site):
    return ExpiringKeys() if site.subject == "server" else Ticks()
