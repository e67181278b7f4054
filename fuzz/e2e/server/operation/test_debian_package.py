"""The Debian package in three containers with systemd, set up as docs/server/guides/deployment.md says.

Needs the package in target/ci/package, and a Debian system in target/ci/debian.
"""

import os
import shutil
import signal

import pytest

from cluster import Server, require, until
from server.actions import assert_written, writing

PASSWORD = "correct horse"
CONFIGURATION = """
data = "/var/lib/quorate"
id = {number}
cluster = ["1=127.0.0.1:7511", "2=127.0.0.2:7511", "3=127.0.0.3:7511"]
listen = "127.0.0.{number}:7411"
tls = "/etc/quorate/tls"
password-file = "/etc/quorate/password"
"""


class Container(Server):
    """Shares the network of this machine, and has the directory of the test as /mnt."""

    def boot(self, system):
        self.port = 7411
        self.host.address = f"127.0.0.{self.number}"
        # Otherwise systemd expects the control groups of this machine to be of the newer kind.
        self.host.environment = {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "0"}
        self.command = "systemd-nspawn --register=no --keep-unit --quiet --volatile=overlay --boot".split()
        self.command += [f"--machine=quorate-{self.number}", f"--directory={system}"]
        self.command += [f"--bind-ro={self.cluster.directory}:/mnt"]

        search = ["pgrep", "--parent", self.start().pid, "--exact", "systemd"]
        self.init = int(until(lambda: self.cluster.run(*search, status=None).stdout))
        self.cluster.callback(self.process.wait)
        self.cluster.callback(os.kill, self.init, signal.SIGKILL)
        self.wait_for("systemctl is-system-running")

    def shell(self, script, **options):
        inside = f"nsenter --mount --uts --ipc --pid --root --wd --target={self.init}".split()
        return self.cluster.run(*inside, "sh", "-ec", script, **options)

    def wait_for(self, script):
        until(lambda: self.shell(script), ignore=AssertionError)

    def wait_until_healthy(self):
        self.wait_for("systemctl is-active quorate")
        self.wait_for(f"quorate status --connect {self.address} --tls /etc/quorate/tls")


@pytest.mark.release
@pytest.mark.xdist_group("fixed-ports")
def test_service_is_installed_restarted_upgraded_and_removed(cluster, programs, tmp_path):
    system = programs.parent / "ci/debian"
    require("systemd-nspawn", system / "lib/systemd/systemd", root=True)
    packages = list(programs.parent.glob("ci/package/*.deb"))
    assert len(packages) == 1, "this test needs one package in target/ci/package"
    shutil.copy(packages[0], tmp_path / "quorate.deb")
    (tmp_path / "password").write_text(PASSWORD)
    cluster.quorate("certificates", "issue", "127.0.0.1", "127.0.0.2", "127.0.0.3")
    authority = tmp_path / "certificates/ca.crt"
    cluster.client_options = {"ssl": True, "ssl_ca_certs": authority, "password": PASSWORD}

    one, two, three = [cluster.add(Container) for _ in range(3)]
    for node in cluster.nodes:
        node.boot(system)
        node.shell("dpkg --install /mnt/quorate.deb")
        node.shell("cat >/etc/quorate/quorate.toml", input=CONFIGURATION.format(number=node.number))
        node.shell(
            f"install -D -o quorate -m 600 -t /etc/quorate/tls /mnt/certificates/{node.host.address}/*"
        )
        node.shell("install -o quorate -m 600 /mnt/password /etc/quorate/password")
        node.shell("systemctl enable --now quorate")

    init = f"quorate init --connect {one.address} --tls /etc/quorate/tls"
    assert "log in with the password" in one.shell(init, status=1).stderr
    one.shell(f"QUORATE_PASSWORD=$(cat /etc/quorate/password) {init}")
    for node in cluster.nodes:
        node.wait_until_healthy()

    with writing(one) as keys:
        two.shell("systemctl restart quorate")
        two.wait_until_healthy()
        three.shell("systemctl kill --signal KILL quorate")
        three.wait_until_healthy()
        two.shell("dpkg --install /mnt/quorate.deb")
        two.wait_until_healthy()

    three.shell("dpkg --remove quorate; test -f /var/lib/quorate/identity.json")
    three.shell("grep -qx quorate /proc/[0-9]*/comm", status=1)
    three.shell("dpkg --install /mnt/quorate.deb; systemctl enable --now quorate")
    three.wait_until_healthy()
    assert_written(three.client(), keys)
