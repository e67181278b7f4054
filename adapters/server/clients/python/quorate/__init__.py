"""A client of a quorate cluster: locks with fencing tokens, and jobs whose results count once."""

from quorate.jobs import Job, run
from quorate.locks import Client, Holder, Lock, NotAcquired
from quorate.nodes import now

__all__ = ["Client", "Holder", "Job", "Lock", "NotAcquired", "now", "run"]
