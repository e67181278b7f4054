"""A client of a quorate cluster: locks with fencing tokens, and jobs whose results count once."""

from quorate_client.jobs import Job, run
from quorate_client.locks import Client, Holder, Lock, NotAcquired
from quorate_client.nodes import now

__all__ = ["Client", "Holder", "Job", "Lock", "NotAcquired", "now", "run"]
