"""Starts PostgreSQL servers, each with a table that has one row for each caller."""

import os
import shutil
import signal
import tempfile
from pathlib import Path

from .processes import Processes, free_address

# The default limit of `Transactions`.
PREPARED_TRANSACTIONS = 100


def find_programs() -> Path | None:
    """The folder of the newest server in Debian's place, or that of the server on the `PATH`."""
    installed = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    initdb = max(installed, key=lambda path: float(path.parts[-3]), default=None) or shutil.which("initdb")
    return Path(initdb).resolve().parent if initdb else None


def start(processes: Processes, callers: int) -> str:
    """Returns the settings of a connection to a new server."""
    programs = find_programs()
    assert programs

    # PostgreSQL refuses to run as root, and its own user may have no access to the checkout. Unlike `/tmp`,
    # this folder is on a disk.
    user = "postgres" if os.geteuid() == 0 else None
    data = processes.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))
    shutil.chown(data, user or os.geteuid())
    processes.run(programs / "initdb", data, "--no-sync", "-U", "postgres", "-A", "trust", user=user).wait()

    host, port = free_address().split(":")
    server = [programs / "postgres", "-D", data, "-h", host, "-p", port, "-k", ""]
    limits = [
        f"--max-prepared-transactions={PREPARED_TRANSACTIONS}",
        f"--max-connections={callers + 2 * PREPARED_TRANSACTIONS}",
    ]
    # SIGKILL would leave its workers and its shared memory behind.
    processes.run(*server, *limits, user=user, stop_signal=signal.SIGQUIT)

    settings = f"host={host} port={port} user=postgres"
    create = "CREATE TABLE notes (id int PRIMARY KEY, version bigint DEFAULT 0, note bytea)"
    fill = f"INSERT INTO notes SELECT generate_series(0, {callers - 1})"
    processes.retry(programs / "psql", "--no-psqlrc", settings, "-c", f"{create}; {fill}")
    return settings
