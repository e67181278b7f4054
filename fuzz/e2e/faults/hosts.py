"""Hosts with their own network and disk.

This module runs under `SANDBOX`. The kernel removes its processes, mounts and firewall rules when the test
ends, even by SIGKILL.
"""

import contextlib
import itertools
import os
import re
import shutil
from pathlib import Path

from cluster import Host, until

SANDBOX = "setpriv --pdeathsig KILL unshare --map-root-user --net --pid --mount-proc --kill-child".split()
TOOLS = ["setpriv", "unshare", "nsenter", "mount", "ip", "ss", "nft", "cc"]

SCRATCH = Path("/run")
DELAYED_SYNCS = SCRATCH / "delayed-syncs"
HANGING_PORTS = SCRATCH / "hanging-ports"
FIRST_EPHEMERAL_PORT = 32768
DISK_BYTES = 4 << 30


class Network:
    """A bridge that connects all hosts. Clients sit on the bridge itself, so they reach each partition."""

    def __init__(self, cluster):
        self.run = cluster.run
        self.tables = itertools.count()
        self.drops = []
        self.hangs = 0

        self.run("mount", "-t", "tmpfs", "scratch", SCRATCH)
        sources = [Path(__file__).with_name(name) for name in ["slow_disk.c", "hanging.c"]]
        self.libraries = ":".join(str(cluster.compile_library(source)) for source in sources)
        DELAYED_SYNCS.touch()
        HANGING_PORTS.write_bytes(bytes(1 << 16))

        # Without an address of its own, the bridge would change it when a host is added.
        bridge = """
            link set lo up
            link add switch address 02:00:00:00:00:01 up type bridge
            address add 10.0.0.254/24 dev switch
        """
        self.run("ip", "-batch", "-", input=bridge)

    def add_host(self, number):
        name = f"host{number}"
        address = f"10.0.0.{number}"
        prefix = ["nsenter", f"--net=/run/netns/{name}"]

        outside = f"""
            netns add {name}
            link add {name} master switch up type veth peer eth0 netns {name}
        """
        inside = f"""
            link set lo up
            link set eth0 up
            address add {address}/24 dev eth0
        """
        self.run("ip", "-batch", "-", input=outside)
        self.run(*prefix, "ip", "-batch", "-", input=inside)
        environment = {"LD_PRELOAD": self.libraries, "HANGING_PORTS": HANGING_PORTS}
        return Host(SCRATCH / name / "data", address, prefix, environment)

    def hang(self, links, is_chosen):
        """Makes some present connections on `links` hang for ever. New connections work."""
        for caller, peer in links:
            wanted = f"dst {peer.host.address} and sport >= {FIRST_EPHEMERAL_PORT}"
            listing = self.run(*caller.host.prefix, "ss", "-Htn", "state", "established", wanted).stdout
            ports = map(int, re.findall(rf"{re.escape(caller.host.address)}:(\d+)", listing))
            with HANGING_PORTS.open("r+b", buffering=0) as flags:
                for port in filter(is_chosen, ports):
                    os.pwrite(flags.fileno(), b"\1", port)
                    self.hangs += 1

    @contextlib.contextmanager
    def dropping(self, links, above_bytes=0):
        """Drops the packets on `links`, which are pairs of a sending and a receiving node."""
        table = f"table bridge fault{next(self.tables)}"
        rules = "type filter hook forward priority 0;"
        for sender, receiver in links:
            rules += f"ip saddr {sender.host.address} ip daddr {receiver.host.address} "
            rules += f"meta length > {above_bytes} counter drop;"

        self.run("nft", f"{table} {{ chain links {{ {rules} }}; }}")
        yield
        self.drops += map(int, re.findall(r"packets (\d+)", self.run("nft", f"list {table}").stdout))
        self.run("nft", f"delete {table}")


class Disk:
    """A file system in memory, around the data directory of a host."""

    def __init__(self, cluster, host):
        self.run = cluster.run
        self.path = host.data.parent
        self.delay = self.path.with_suffix(".delay")
        self.is_full = False

        self.path.mkdir()
        self.delay.touch()
        self.run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "disk", self.path)
        host.environment |= {"SYNC_DELAY": self.delay, "DELAYED_SYNCS": DELAYED_SYNCS}

    def set_sync_delay(self, milliseconds):
        os.truncate(self.delay, milliseconds)

    def set_full(self, is_full):
        def resize():
            # A size of 0 would mean no limit. The call fails if the node has just taken more space.
            size = max(shutil.disk_usage(self.path).used, 1) if is_full else DISK_BYTES
            options = ["--options-mode=ignore", "-o", f"remount,size={size}"]
            return self.run("mount", *options, self.path, status=None).returncode == 0

        if is_full != self.is_full:
            until(resize)
            self.is_full = is_full
