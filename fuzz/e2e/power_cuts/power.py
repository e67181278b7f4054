"""Nodes whose power can be cut: each is a process, and a file system in an image file."""

import contextlib
import fcntl
import os
import pathlib
import socket
import struct
import tempfile
import threading

from cluster import Server

# EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN, and their flag NOLOGFLUSH.
SHUTDOWN = 0x8004587D
NO_FLUSH = 2
IMAGE_BYTES = 512 << 20
# The options of each file system. Without `noauto_da_alloc`, ext4 makes up for a missing sync before a
# rename.
FILE_SYSTEMS = {"ext4": "loop,noauto_da_alloc,noinit_itable", "xfs": "loop"}
LOG = "info,quorate_node::network=warn"


class Disk:
    """A new file system on a loop device. The kernel detaches that device at each unmount."""

    def __init__(self, cluster, path, file_system):
        self.cluster = cluster
        self.path = path
        self.image = path.with_suffix(".image")
        self.options = FILE_SYSTEMS[file_system]

        path.mkdir()
        with open(self.image, "xb") as image:
            image.truncate(IMAGE_BYTES)
        cluster.run(f"mkfs.{file_system}", "-q", self.image)
        cluster.callback(cluster.run, "umount", "--lazy", path, status=None)
        self.mount()

    def mount(self):
        self.cluster.run("mount", "-o", self.options, self.image, self.path)

    def unmount(self):
        self.cluster.run("umount", self.path)

    def shut_down(self):
        """Stops all writes to the image. The page cache and the unwritten part of the journal are lost."""
        root = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            device = os.fstat(root).st_dev
            backing = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
            if not (backing.exists() and self.image.samefile(backing.read_text().rstrip("\n"))):
                raise OSError(f"{self.path} is not shut down, because it is not the mount of {self.image}")
            fcntl.ioctl(root, SHUTDOWN, struct.pack("I", NO_FLUSH))
        finally:
            os.close(root)

    def commit_journal(self):
        """Syncs another file, as any program may. New names then outlast a cut, and their unsynced contents
        do not."""
        with open(self.path / "neighbour", "ab", buffering=0) as file:
            file.write(b".")
            os.fsync(file.fileno())

    @contextlib.contextmanager
    def filled(self, free_bytes):
        space = os.statvfs(self.path)
        with open(self.path / "ballast", "wb") as file:
            os.posix_fallocate(file.fileno(), 0, space.f_bavail * space.f_frsize - free_bytes)
            os.fsync(file.fileno())
        yield
        (self.path / "ballast").unlink()


class PoweredNode(Server):
    """Runs one process at a time, which asks `scenario.allows` before each call that gate.c reports."""

    def install(self, scenario):
        self.scenario = scenario
        self.disk = Disk(self.cluster, self.cluster.directory / f"disk-{self.number}", scenario.file_system)
        self.host.data = self.disk.path / "data"

        self.gate = self.cluster.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        # The directory of a test may be too long for the name of a socket.
        self.gate.bind(f"{self.cluster.enter_context(tempfile.TemporaryDirectory())}/gate")
        self.gate.listen()
        keeper = threading.Thread(target=self.keep_gate)
        keeper.start()
        self.cluster.callback(keeper.join)
        self.cluster.callback(self.gate.shutdown, socket.SHUT_RDWR)

        self.host.environment = scenario.environment | {"GATE": self.gate.getsockname(), "RUST_LOG": LOG}
        return self

    def execute(self, program, *arguments):
        self.command = [self.cluster.program(program), *arguments]
        return self.start()

    def keep_gate(self):
        last_change = "the start"
        with contextlib.suppress(OSError):
            while True:
                with self.gate.accept()[0] as caller, contextlib.suppress(ConnectionError):
                    call = caller.recv(4096).decode().replace(str(self.disk.path), "")
                    # The sync of the directory belongs to the change that it makes durable.
                    if call == "sync /data":
                        call += f" after {last_change}"
                    elif not call.startswith(("sync", "create /data/zeros")):
                        last_change = call
                    caller.send(b"y" if self.scenario.allows(self, call) else b"n")


def cut_power(nodes, commits_journal):
    """Kills first, since no process sees the errors of a disk without power. The disks are mounted again
    afterwards."""
    for node in nodes:
        node.process.kill()
    for node in nodes:
        if commits_journal:
            node.disk.commit_journal()
        node.disk.shut_down()
    for node in nodes:
        node.kill()
        node.disk.unmount()
        node.disk.mount()
