"""Connects to the first IP address of a name that answers (RFC 8305).

redis-py tries one address after the other, so a silent one would delay each connection by a whole timeout.
"""

import contextlib
import itertools
import os
import selectors
import socket
from typing import Any

import redis

# Seconds for which one address has no rival.
ATTEMPT_DELAY = 0.25
# The IP address at which each host has last answered. The next connection begins with it.
answered: dict[str, str] = {}

# The family of an address, and the argument of `connect`.
Address = tuple[socket.AddressFamily, Any]


def look_up(host: str, port: int) -> list[Address]:
    """The addresses in the order of their turns. The families alternate, since a whole one may be silent."""
    found = [(family, to) for family, _, _, _, to in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    found.sort(key=lambda address: address[1][0] != answered.get(host))
    first_family = [address for address in found if address[0] == found[0][0]]
    others = [address for address in found if address not in first_family]
    return [address for pair in itertools.zip_longest(first_family, others) for address in pair if address]


def begin_attempt(attempts: selectors.BaseSelector, address: Address) -> None:
    """Starts to connect. The socket becomes ready when the attempt has succeeded or failed."""
    family, to = address
    with contextlib.ExitStack() as on_error:
        attempt = on_error.enter_context(socket.socket(family, socket.SOCK_STREAM))
        attempt.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            attempt.connect(to)
        attempts.register(attempt, selectors.EVENT_WRITE, (attempt, to[0]))
        on_error.pop_all()


def connect_any(host: str, port: int, timeout: float | None) -> socket.socket:
    """Starts an attempt every `ATTEMPT_DELAY`, or at once after a failure. `timeout` follows the last one."""
    untried = look_up(host, port)
    error = OSError("the host name has no address")
    with selectors.DefaultSelector() as attempts:
        try:
            while untried or attempts.get_map():
                if untried:
                    try:
                        begin_attempt(attempts, untried.pop(0))
                    except OSError as failure:
                        error = failure
                        continue

                ready = attempts.select(ATTEMPT_DELAY if untried else timeout)
                if not ready and not untried:
                    raise TimeoutError("timed out")
                for key, _ in ready:
                    attempt: socket.socket = key.data[0]
                    attempts.unregister(attempt)
                    code = attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                    if code == 0:
                        answered[host] = key.data[1]
                        return attempt
                    attempt.close()
                    error = OSError(code, os.strerror(code))
        finally:
            for key in attempts.get_map().values():
                key.data[0].close()
    raise error


class Connection(redis.Connection):
    """A TCP connection of redis-py, with the same options."""

    def _connect(self) -> socket.socket:
        with contextlib.ExitStack() as on_error:
            connected = on_error.enter_context(connect_any(self.host, self.port, self.socket_connect_timeout))
            connected.settimeout(self.socket_timeout)
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self.socket_keepalive:
                connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                for option, value in self.socket_keepalive_options.items():
                    connected.setsockopt(socket.IPPROTO_TCP, option, value)
            on_error.pop_all()
        return connected


class TlsConnection(redis.SSLConnection, Connection):
    """`SSLConnection` wraps the socket of the next class in this order of bases."""


def race_addresses(pool: redis.ConnectionPool) -> None:
    """Lets a pool use these connections, unless its address is a Unix socket."""
    if pool.connection_class is redis.Connection:
        pool.connection_class = Connection
    elif pool.connection_class is redis.SSLConnection:
        pool.connection_class = TlsConnection
