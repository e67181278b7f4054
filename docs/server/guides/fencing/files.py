"""Replaces a file on a local disk, unless a later holder of the lock has replaced it.

Do not use it on a network file system such as NFS: its locks expire while a client is paused, whose late
write then succeeds.
"""

import fcntl
import os


class StaleToken(Exception):
    """A later holder of the lock has written."""


def write(path: str, token: int, data: bytes) -> None:
    """The highest fencing token that the file has seen is in `path.token`, which is locked meanwhile."""
    with open(os.open(f"{path}.token", os.O_RDWR | os.O_CREAT, 0o666), "r+b") as fence:
        fcntl.flock(fence, fcntl.LOCK_EX)
        highest = int(fence.read() or 0)
        if token < highest:
            raise StaleToken(f"{path}: token {token}, highest is {highest}")
        fence.seek(0)
        fence.write(b"%020d" % token)
        fence.flush()
        os.fsync(fence.fileno())
        with open(f"{path}.new", "wb") as new:
            new.write(data)
            new.flush()
            os.fsync(new.fileno())
        os.replace(f"{path}.new", path)
