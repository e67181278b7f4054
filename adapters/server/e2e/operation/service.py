"""The Debian package in three containers with systemd, set up as docs/server/guides/deployment.md says.

Needs root.
"""

import os
import signal
import subprocess

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry


from claims import equal, until
from cluster import TIMEOUT, Writer

PORT = 7411
PASSWORD = "correct horse"
CONFIGURATION = """
data = "/var/lib/quorate"
id = {number}
cluster = ["1=127.0.0.1:7511", "2=127.0.0.2:7511", "3=127.0.0.3:7511"]
listen = "127.0.0.{number}:7411"
tls = "/etc/quorate/tls"
password-file = "/etc/quorate/password"
"""


class Machine:
    """A container that shares the network of this machine, and has an address of its own."""

    def __init__(self, number, system, directory):
        self.number, self.host, self.directory = number, f"127.0.0.{number}", directory
        command = [
            "systemd-nspawn",
            "--register=no",
            "--keep-unit",
            "--quiet",
            "--volatile=overlay",
            "--boot",
        ]
        command += [f"--machine=quorate-{number}", f"--directory={system}", f"--bind-ro={directory}:/mnt"]
        with open(directory / f"node-{number}.log", "wb") as log:
            # Otherwise systemd expects the control groups of this machine to be of the newer kind.
            environment = {**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "0"}
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment
            )
        until("the container starts", self.init, TIMEOUT)
        until("it has booted", lambda: self.run("systemctl is-system-running").stdout == "running\n", TIMEOUT)

    def init(self):
        """The process with the ID 1 in the container."""
        found = subprocess.run(
            ["pgrep", "--parent", str(self.process.pid), "systemd"], capture_output=True, text=True
        )
        return found.stdout.strip()

    def run(self, command):
        """Runs a shell command in the container."""
        inside = [
            "nsenter",
            "--mount",
            "--uts",
            "--ipc",
            "--pid",
            "--root",
            "--wd",
            f"--target={self.init()}",
        ]
        return subprocess.run(
            [*inside, "sh", "-ec", command], capture_output=True, text=True, timeout=TIMEOUT
        )

    def succeed(self, command):
        done = self.run(command)
        assert done.returncode == 0, f"{command}: {done.stdout[-500:]}{done.stderr[-500:]}"
        return done.stdout

    def client(self, retries=3, **options):
        authority = str(self.directory / "certificates" / "ca.crt")
        options = {"socket_timeout": TIMEOUT, "retry": Retry(NoBackoff(), retries), **options}
        return redis.Redis(self.host, PORT, password=PASSWORD, ssl=True, ssl_ca_certs=authority, **options)

    def is_healthy(self):
        return self.run(f"quorate status --connect {self.host}:{PORT} --tls /etc/quorate/tls").returncode == 0

    def stop(self):
        os.kill(int(self.init()), signal.SIGKILL)
        self.process.wait(TIMEOUT)


def service(claims, binary, directory, package, system):
    claim, machines = claims.claim, []
    hosts = [f"127.0.0.{number}" for number in (1, 2, 3)]
    subprocess.run([binary, "certificates", "issue", *hosts], cwd=directory, check=True, capture_output=True)
    (directory / "password").write_text(PASSWORD)
    (directory / "quorate.deb").write_bytes(package.read_bytes())
    try:
        machines += [Machine(number, system, directory) for number in (1, 2, 3)]
        with claim("the package is installed, and its service starts with certificates and a password"):
            for machine in machines:
                configuration = CONFIGURATION.format(number=machine.number)
                (directory / "quorate.toml").write_text(configuration)
                machine.succeed(
                    "dpkg --install /mnt/quorate.deb && cp /mnt/quorate.toml /etc/quorate/quorate.toml"
                )
                machine.succeed(
                    f"install -D -o quorate -m 600 -t /etc/quorate/tls /mnt/certificates/{machine.host}/*"
                )
                machine.succeed("install -o quorate -m 600 /mnt/password /etc/quorate/password")
                machine.succeed("systemctl enable --now quorate")
            until(
                "the cluster is healthy", lambda: all(machine.is_healthy() for machine in machines), TIMEOUT
            )
        one, two, three = machines
        writer = Writer(one)
        writer.start()
        with claim("the service is restarted, killed and upgraded while a client writes"):
            two.succeed("systemctl restart quorate")
            until("the cluster is healthy", two.is_healthy, TIMEOUT)
            three.succeed("systemctl kill --signal KILL quorate")
            until(
                "systemd starts it again",
                lambda: three.run("systemctl is-active quorate").returncode == 0,
                TIMEOUT,
            )
            until("the cluster is healthy", three.is_healthy, TIMEOUT)
            two.succeed("dpkg --install /mnt/quorate.deb")
            until("the cluster is healthy", two.is_healthy, TIMEOUT)
            writer.stop()
            keys, values = zip(*writer.written)
            equal(three.client().mget(keys), [str(value).encode() for value in values])
        with claim("a removed package stops the service, and leaves the data for a new one"):
            three.succeed("dpkg --remove quorate")
            equal(three.run("pgrep quorate").stdout, "")
            three.succeed("dpkg --install /mnt/quorate.deb && systemctl enable --now quorate")
            until("the cluster is healthy", three.is_healthy, TIMEOUT)
    finally:
        for machine in machines:
            machine.stop()
