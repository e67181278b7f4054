"""Runs the processes of a system on loopback, talks to them, and reads their CPU time."""

import contextlib
import itertools
import json
import os
import random
import select
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

LOOPBACK = "127.0.0.1"
TIMEOUT_SECONDS = 60
# A host of three shards uses its own port and the next three.
PORTS_PER_ADDRESS = 4
# Linux gives higher ports to outgoing connections, which could take one before its node listens.
PORTS = range(20_000, 32_000, PORTS_PER_ADDRESS)

_ports = itertools.cycle(random.sample(PORTS, len(PORTS)))


class Failure(Exception):
    """A system has failed in one case. The other systems and cases continue."""


def free_address() -> str:
    for port in itertools.islice(_ports, len(PORTS)):
        with contextlib.suppress(OSError):
            for offset in range(PORTS_PER_ADDRESS):
                socket.create_server((LOOPBACK, port + offset)).close()
            return f"{LOOPBACK}:{port}"
    raise Failure(f"no port from {PORTS.start} to {PORTS.stop} is free")


class Process:
    """A program that answers each line of its input with a line of JSON, or a server that ignores it."""

    def __init__(self, command: list[str], log: Path, user: str | None, stop_signal: signal.Signals) -> None:
        self.name = Path(command[0]).name
        self._log = log
        self._stop_signal = stop_signal

        pipe = subprocess.PIPE
        with log.open("w") as errors:
            # Another user may have no access to the current directory.
            self._child = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=errors, text=True, user=user, cwd="/"
            )
        self.pid = self._child.pid

    def ask(self, request: str, seconds: float = 0) -> Any:
        assert self._child.stdin
        # If the process has ended, the missing answer reports that.
        with contextlib.suppress(BrokenPipeError):
            os.write(self._child.stdin.fileno(), f"{request}\n".encode())
        return json.loads(self.line(seconds))

    def line(self, seconds: float = 0) -> str:
        """Waits for a line of the output, for `seconds` and the timeout."""
        assert self._child.stdout
        if not select.select([self._child.stdout], [], [], seconds + TIMEOUT_SECONDS)[0]:
            raise Failure(f"{self.name} has not answered within {TIMEOUT_SECONDS} s{self._last_error()}")

        line: str = self._child.stdout.readline()
        if not line:
            raise Failure(f"{self.name} has ended{self._last_error()}")
        return line.strip()

    def wait(self) -> None:
        """Waits for a command to succeed."""
        try:
            self._child.communicate(timeout=TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.name} has not ended within {TIMEOUT_SECONDS} s") from None
        if self._child.returncode:
            raise Failure(f"{self.name} has failed{self._last_error()}")

    def stop(self) -> None:
        # Leaving the block closes the pipes, and waits for the end.
        with self._child:
            self._child.send_signal(self._stop_signal)

    def _last_error(self) -> str:
        lines = self._log.read_text(errors="replace").strip().splitlines()
        return f": {lines[-1]}" if lines else ""


class Processes(contextlib.ExitStack):
    """Processes and their data, which end together."""

    def __init__(self, parent: Path) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        self._started: list[Process] = []

    def run(
        self, *command: object, user: str | None = None, stop_signal: signal.Signals = signal.SIGKILL
    ) -> Process:
        log = self.directory / f"{len(self._started)}.log"
        process = Process([str(part) for part in command], log, user, stop_signal)
        self.callback(process.stop)
        self._started.append(process)
        return process

    def retry(self, *command: object) -> None:
        """Runs a command until it succeeds, as it does once its server has started."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(Failure):
                return self.run(*command).wait()
            time.sleep(0.05)
        self.run(*command).wait()

    def cpu_seconds(self) -> float:
        """The CPU time of all processes so far, with that of their children, as which PostgreSQL works."""
        ids = {process.pid for process in self._started}
        ticks = 0
        for file in Path("/proc").glob("[0-9]*/stat"):
            # A process may end at any time.
            with contextlib.suppress(OSError):
                fields = file.read_bytes().rpartition(b")")[2].split()
                if int(file.parent.name) in ids or int(fields[1]) in ids:
                    ticks += sum(map(int, fields[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")
