"""Locks, semaphores and elections with fencing tokens.

    client = Client(["10.0.0.1:7411", "10.0.0.2:7411", "10.0.0.3:7411"])
    with client.lock("report") as lock:
        while lock.holds():
            write_page(token=lock.token)  # rejects a token lower than the highest it has seen

A leader holds a lock with a value, which others observe.
docs/protocols/reference/lock-service.md has the guarantees.
"""

import contextlib
import math
import os
import random
import socket
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import redis

from quorate_client.nodes import ask, now, wait_for_reply

# Seconds for which an observer waits at one node.
OBSERVE = 10
# Seconds for closing a session.
CLOSE_TIMEOUT = 2


def this_program() -> str:
    """The host, the program and its process, within the 128 bytes of a value."""
    text = f"{socket.gethostname()}: {os.path.basename(sys.argv[0])} (pid {os.getpid()})"
    return text.encode(errors="replace")[:128].decode(errors="ignore")


def is_expired(error: BaseException) -> bool:
    """Whether a node has replied that the session has ended."""
    return isinstance(error, redis.exceptions.ResponseError) and str(error).startswith("NOSESSION")


class NotAcquired(Exception):
    """Others held the lock for the whole wait."""


@dataclass(frozen=True)
class Holder:
    """A holder of a lock, and the value with which it acquired the lock."""

    token: int
    value: str


@dataclass(frozen=True)
class Client:
    """A client of the cluster.

    `nodes` are its addresses: `HOST:PORT`, or URLs such as `rediss://USER:PASSWORD@HOST:PORT`.

    If this process dies, its locks are free after `ttl` seconds. A request fails if no node answers within
    `timeout` seconds.
    """

    nodes: Sequence[str]
    ttl: float = 15
    timeout: float = 60

    def lock(
        self,
        name: str,
        *,
        shared: bool = False,
        limit: int = 1,
        value: str | None = None,
        wait: float = math.inf,
    ) -> "Lock":
        """Acquires a lock, and waits for it up to `wait` seconds in the order of the requests.

        `shared` holders exclude exclusive ones only. With a `limit`, up to as many clients hold the lock.
        Others can read the `value` while it is held; the default names this host and program. Raises
        `NotAcquired` at the end of the wait.
        """
        options: list[str | int] = ["SHARED"] if shared else ["LIMIT", limit] if limit > 1 else []
        options += ["VALUE", this_program() if value is None else value]
        # A node that hangs when the session is opened does not shorten the wait.
        session, deadline = Session(self), now() + wait
        while (lock := session.acquire(name, deadline, options)) is None:
            session = Session(self)  # the other one ended before the lock was granted
        return lock

    def observe(self, name: str) -> Iterator[list[Holder]]:
        """Yields the present holders of a lock, the oldest first, and then those after each change."""
        revision = 0
        while True:
            request: list[str | int] = ["LOCK.OBSERVE", name, revision, 1000 * OBSERVE]
            if change := ask(self.nodes, lambda node: wait_for_reply(node, *request), OBSERVE + self.timeout):
                revision, holders = change
                yield [Holder(token, value.decode(errors="replace")) for _, token, _, value, _ in holders]


class Session:
    """A session of the lock service, which a thread renews."""

    def __init__(self, client: Client):
        number, ttl = random.SystemRandom().getrandbits(63), int(1000 * client.ttl)
        self.client, self.process = client, os.getpid()
        self.renewed_at, self.number = ask(
            client.nodes, lambda node: (now(), node.execute_command("LOCK.OPEN", number, ttl)), client.timeout
        )
        self.is_over = threading.Event()
        threading.Thread(target=self.renew, daemon=True).start()

    def remaining(self) -> float:
        """Seconds for which the session lasts if nobody renews it."""
        # The lease of the cluster begins after the renewal was sent. A hundredth is a margin for a slow
        # clock.
        end = self.renewed_at + 0.99 * self.client.ttl
        return 0 if self.is_over.is_set() or self.is_forked() else max(0, end - now())

    def is_forked(self) -> bool:
        """Whether this process is a fork of the one that opened the session, and renews it."""
        return os.getpid() != self.process

    def acquire(self, name: str, deadline: float, options: Sequence[str | int]) -> "Lock | None":
        """Waits for a lock. Returns `None` if the session has ended before."""

        def request(node: redis.Redis) -> int | None:
            left = max(0.0, deadline - now())
            wait = [] if math.isinf(left) else [int(1000 * left)]
            return wait_for_reply(node, "LOCK.ACQUIRE", self.number, name, *wait, *options)

        try:
            while True:
                # The nodes answer renewals while the lock is not available.
                token = ask(
                    self.client.nodes, request, self.client.timeout, lambda: min(deadline, self.renewed_at)
                )
                if self.remaining() == 0:
                    # The session can last in the cluster, whose time stands still without a majority.
                    self.close()
                    return None
                if token is not None:
                    return Lock(self, name, token)
                if now() >= deadline:
                    raise NotAcquired(f"others hold the lock {name}")
                time.sleep(0.05)  # the wait was cancelled, or ended earlier at the node than here
        except BaseException as error:
            self.close()
            if is_expired(error):
                return None
            raise

    def renew(self) -> None:
        # A new connection would have to look up the node's address, which can take long.
        kept: dict[str, redis.Redis] = {}
        while not self.is_over.wait(self.client.ttl / 4) and (left := self.remaining()) > 0:
            try:
                self.renewed_at, _ = ask(
                    self.client.nodes,
                    lambda node: (now(), node.execute_command("LOCK.RENEW", self.number)),
                    left,
                    kept=kept,
                )
            except redis.exceptions.RedisError as error:
                if is_expired(error):
                    self.is_over.set()

    def close(self) -> None:
        if self.is_forked():
            return
        self.is_over.set()
        with contextlib.suppress(redis.exceptions.RedisError):  # no node answers: the lease expires by itself
            ask(
                self.client.nodes, lambda node: node.execute_command("LOCK.CLOSE", self.number), CLOSE_TIMEOUT
            )


class Lock:
    """A lock that this process holds. Use it in a `with` block, which releases it at the end.

    Forks of this process do not hold it, and cannot release it.
    """

    def __init__(self, session: Session, name: str, token: int):
        self._session, self._name = session, name
        self.token = token
        """The fencing token: higher than that of each earlier holder. Send it along with each write."""

    def holds(self) -> bool:
        """False as soon as the lock may be lost. Ask before each step, and stop then."""
        return self.remaining() > 0

    def remaining(self) -> float:
        """Seconds for which the lock is held if nobody renews it.

        Less than half of the lease is a sign of trouble.
        """
        return self._session.remaining()

    def set_value(self, value: str) -> bool:
        """Replaces the value that others read. Returns False if the lock is lost.

        If a node hangs, another one gets the same request. The first one may execute it later, even after the
        next value was set. Where this matters, set the value again from time to time.
        """
        request = ["LOCK.UPDATE", self._session.number, self._name, self.token, "VALUE", value]
        client = self._session.client
        return ask(client.nodes, lambda node: node.execute_command(*request), client.timeout) == 1

    def release(self) -> None:
        """Lets others have the lock at once."""
        self._session.close()

    def __enter__(self) -> "Lock":
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
