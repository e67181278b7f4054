"""Claims about a running cluster: each is tested, counted and printed."""

import contextlib
import time
import traceback


class NotInstalled(Exception):
    """A program or a package that some claims need is missing."""


class Claims:
    """Numbers of claims that passed and failed, and what was skipped."""

    def __init__(self):
        self.passed = 0
        self.failed = 0
        self.skipped = []

    def skip(self, text, reason):
        """Leaves out claims that this machine cannot test. The end of the run lists them."""
        self.skipped.append(f"{text}: {reason}")

    @contextlib.contextmanager
    def claim(self, text):
        """Tests the claim `text` with the body of the `with` block, which may `note` measurements."""
        notes, start = [], time.monotonic()
        try:
            yield notes.append
        except Exception as error:  # any error refutes the claim
            self.failed += 1
            where = traceback.extract_tb(error.__traceback__)[-1]
            reason = str(error) or where.line
            print(
                f"FAILED  {text}: {type(error).__name__}: {reason} ({where.name}, line {where.lineno})",
                flush=True,
            )
        else:
            self.passed += 1
            noted = "".join(f"; {note}" for note in notes)
            print(f"ok      {text} [{time.monotonic() - start:.2f} s{noted}]", flush=True)


def equal(found, wanted):
    assert found == wanted, f"{found!r} is not {wanted!r}"


def until(what, look, seconds):
    """Repeats `look` until its result is true, and returns that. Fails after `seconds`."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        found = look()
        if found:
            return found
        time.sleep(0.02)
    raise AssertionError(f"not within {seconds} s: {what}")


def eventually(what, act, seconds):
    """Repeats `act` until its assertions hold. Fails after `seconds` with the last failed assertion."""

    def tried():
        try:
            act()
        except AssertionError as error:
            reasons.append(error)
            return False
        return True

    reasons = []
    try:
        until(what, tried, seconds)
    except AssertionError as error:
        raise reasons[-1] if reasons else error


def despite_stalls(act, attempts=4):
    """Returns the result of `act`, which measures or relies on time.

    A stall of the machine can fail one attempt, and a defect fails all.
    """
    for _ in range(attempts - 1):
        with contextlib.suppress(AssertionError):
            return act()
    return act()


def refused(kind, act):
    """Expects `act` to raise an error of this kind, and returns its message."""
    try:
        act()
    except kind as error:
        return str(error)
    raise AssertionError("no error was raised")
