"""Redis and PostgreSQL servers, which end with their `Cluster`."""

import os
import shutil
import signal
import tempfile
from pathlib import Path

import psycopg
import pytest

from cluster import LOOPBACK, Server, until


def start_redis(cluster, *options, program="redis-server"):
    node = cluster.add(Server)
    node.data.mkdir()
    node.command = [program, "--bind", LOOPBACK, "--port", node.port, "--dir", node.data, *options]
    node.start()
    node.wait_until_serving()
    return node


class Postgres:
    """A running PostgreSQL server that can prepare transactions."""

    def __init__(self, cluster):
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
        if not programs:
            pytest.fail("this test needs PostgreSQL in /usr/lib/postgresql: install it first", pytrace=False)

        # PostgreSQL refuses to run as root, and no other user may enter the directory of a test.
        self.user = "postgres" if os.geteuid() == 0 else None
        self.data = Path(cluster.enter_context(tempfile.TemporaryDirectory()))
        shutil.chown(self.data, self.user or os.geteuid())
        cluster.run(programs / "initdb", self.data, "-NU", "postgres", "-A", "trust", user=self.user)

        self.cluster = cluster
        self.port = cluster.port()
        self.settings = f"host={LOOPBACK} port={self.port} user=postgres"
        self.command = [programs / "postgres", "-D", self.data, "-h", LOOPBACK, "-p", self.port, "-k", ""]
        self.command += ["--max-prepared-transactions=100"]
        self.start()

    def start(self):
        self.process = self.cluster.spawn(*self.command, user=self.user)
        # SIGKILL would leave its workers and its shared memory behind.
        self.cluster.callback(self.stop)
        until(self.connect, ignore=psycopg.OperationalError).close()

    def stop(self):
        """Acts like a crash."""
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()

    def connect(self):
        return psycopg.connect(self.settings, autocommit=True)
