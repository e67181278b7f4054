"""Machines whose power can be cut: each is a process, and a file system in an image file."""

import contextlib
import fcntl
import os
import pathlib
import socket
import struct
import subprocess
import threading

import claims
from cluster import HOST, free_ports
from run import TIMEOUT, Process

# EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN, and their flag NOLOGFLUSH.
SHUTDOWN, NO_FLUSH = 0x8004587D, 2
IMAGE_BYTES = 512 << 20
# The options of each file system. Without `noauto_da_alloc`, ext4 makes up for a missing sync before a
# rename.
FILE_SYSTEMS = {"ext4": "loop,noauto_da_alloc,noinit_itable", "xfs": "loop"}
LOG = "info,quorate_node::network=warn"
# Set by Ctrl-C. Each wait then fails, and so each thread unmounts its own disks.
INTERRUPTED = threading.Event()


def until(what, look, seconds=TIMEOUT):
    def look_unless_interrupted():
        if INTERRUPTED.is_set():
            raise KeyboardInterrupt
        return look()

    return claims.until(what, look_unless_interrupted, seconds)


def execute(*command):
    """Runs a command out of the reach of Ctrl-C."""
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, process_group=0)
    if ended.returncode:
        raise OSError(f"{command[0]} has failed: {ended.stderr.strip()}")


class Disk:
    """A new file system on a loop device. The kernel detaches that device at each unmount."""

    def __init__(self, path, file_system):
        self.path, self.image, self.file_system, self.is_mounted = (
            path,
            path.with_suffix(".image"),
            file_system,
            False,
        )
        path.mkdir()
        with open(self.image, "xb") as image:
            image.truncate(IMAGE_BYTES)
        execute(f"mkfs.{file_system}", "-q", self.image)
        self.mount()

    def mount(self):
        execute("mount", "-t", self.file_system, "-o", FILE_SYSTEMS[self.file_system], self.image, self.path)
        self.is_mounted = True

    def unmount(self):
        def is_unmounted():
            # A process that another thread is starting holds all our open files for a moment.
            with contextlib.suppress(OSError):
                execute("umount", self.path)
                self.is_mounted = False
            return not self.is_mounted

        if self.is_mounted:
            claims.until(f"{self.path} is unmounted", is_unmounted, TIMEOUT)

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


class Machine:
    """Runs one process at a time, which asks `scenario.allows` before each call that gate.c reports."""

    def __init__(self, scenario, number):
        self.scenario, self.number = scenario, number
        self.address, self.client_address = (f"{HOST}:{port}" for port in free_ports(2))
        self.disk = Disk(scenario.directory / f"disk-{number}", scenario.file_system)
        scenario.stack.callback(self.disk.unmount)
        self.data, self.process = self.disk.path / "data", None
        self.gate = scenario.stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self.gate.bind(str(scenario.directory / f"gate-{number}"))
        self.gate.listen()
        keeper = threading.Thread(target=self.keep_gate)
        keeper.start()
        scenario.stack.callback(keeper.join)
        scenario.stack.callback(self.gate.shutdown, socket.SHUT_RDWR)

    def __str__(self):
        return f"node {self.number}"

    def start(self, *command):
        environment = {
            "LD_PRELOAD": self.scenario.library,
            "GATE": self.gate.getsockname(),
            "RUST_LOG": LOG,
            "NO_COLOR": "1",
        }
        environment |= {} if self.scenario.is_direct else {"NO_DIRECT": "1"}
        self.process = Process(self.scenario, *command, env=environment, process_group=0)

    def status(self):
        """The exit status of the process, or `None` while it runs."""
        return self.process.process.poll()

    def output(self):
        return "".join(self.process.lines.queue.copy())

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


def cut_power(machines, commits_journal):
    """Kills first, since no process sees the errors of a disk without power. The disks are mounted again
    afterwards."""
    for machine in machines:
        machine.process.process.kill()
    for machine in machines:
        if commits_journal:
            machine.disk.commit_journal()
        machine.disk.shut_down()
    for machine in machines:
        machine.process.kill()
        machine.disk.unmount()
        machine.disk.mount()
