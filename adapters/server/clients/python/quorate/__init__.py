"""Locks, semaphores and elections of a quorate cluster, with fencing tokens; and results of distributed jobs
that count once."""

from quorate.jobs import Job, run
from quorate.locks import Client, Holder, Lock, NotAcquired
from quorate.nodes import now

__all__ = ["Client", "Holder", "Job", "Lock", "NotAcquired", "now", "run"]
