"""The lock client at nodes that fail, which are sockets of this process.

In adapters/server/clients/python, `PYTHONPATH=. python3 -m unittest discover tests` runs these tests.
"""

import contextlib
import os
import re
import socket
import socketserver
import threading
import time
import unittest
from collections.abc import Callable
from unittest import mock

import redis

import quorate.nodes
from quorate import Client, Holder

DOWN = "-CLUSTERDOWN no quorum"
# Commands by which redis-py opens a connection, and those of a session that lasts.
REPLIES = {"CLIENT": "+OK", "PING": "+PONG", "LOCK.OPEN": ":1", "LOCK.RENEW": "+OK", "LOCK.CLOSE": "+OK"}


class LockTest(unittest.TestCase):
    def node(self, reply: Callable[[str], str | None]) -> str:
        """Starts a node, and returns its address.

        `reply` returns the reply to a command, or `None` for that of `REPLIES`.
        """

        class Connection(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                with contextlib.suppress(ConnectionError):  # the client has left
                    while data := self.request.recv(4096):
                        for name in re.findall(r"\*\d+\r\n\$\d+\r\n([\w.]+)", data.decode()):
                            self.request.sendall(
                                f"{reply(name) or REPLIES[name]}\r\n".encode(errors="surrogateescape")
                            )

        server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Connection)
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"redis://127.0.0.1:{server.server_address[1]}?protocol=2"

    def hanging_node(self, last: str) -> str:
        """A node that answers nobody after it has received the command `last`."""
        hangs, ends = threading.Event(), threading.Event()
        self.addCleanup(ends.set)

        def reply(command: str) -> None:
            if command == last:
                hangs.set()
            if hangs.is_set():
                ends.wait()
                raise ConnectionError

        return self.node(reply)

    def test_lock_that_is_granted_after_the_lease_is_acquired_in_another_session(self) -> None:
        sessions = []

        def reply(command: str) -> str | None:
            if command == "LOCK.OPEN":
                sessions.append(command)
            if command == "LOCK.RENEW" and len(sessions) == 1:
                return DOWN
            if command == "LOCK.ACQUIRE":
                time.sleep(1.5 if len(sessions) == 1 else 0)
                return f":{len(sessions)}"
            return None

        with Client([self.node(reply)], ttl=1).lock("x") as lock:
            self.assertEqual(lock.token, 2)
            time.sleep(1.2)
            self.assertTrue(lock.holds(), "it is renewed")

    def test_lease_begins_when_the_node_that_answers_is_asked(self) -> None:
        nodes = [
            self.hanging_node("CLIENT"),
            self.node(lambda command: ":7" if command == "LOCK.ACQUIRE" else None),
        ]
        with Client(nodes, ttl=1, timeout=4.5).lock("x") as lock:
            self.assertTrue(lock.holds())

    def test_lock_is_kept_and_released_although_the_first_host_is_off(self) -> None:
        listener = socket.create_server(("127.0.0.1", 0), backlog=0)
        self.addCleanup(listener.close)
        for _ in range(3):  # the system drops further attempts to connect
            waiting = socket.socket()
            self.addCleanup(waiting.close)
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        received = []

        def reply(command: str) -> str | None:
            received.append(command)
            return ":7" if command == "LOCK.ACQUIRE" else None

        off, node = f"127.0.0.1:{listener.getsockname()[1]}", self.node(reply)
        with Client([off, node], ttl=1, timeout=2).lock("x") as lock:
            time.sleep(1.2)
            self.assertTrue(lock.holds(), "it is renewed")
            quorate.nodes.failed_at.clear()
        self.assertEqual(received[-1], "LOCK.CLOSE")

    def test_renewals_share_a_connection(self) -> None:
        received = []

        def reply(command: str) -> str | None:
            received.append(command)
            return ":7" if command == "LOCK.ACQUIRE" else None

        with Client([self.node(reply)], ttl=1).lock("x"):
            time.sleep(0.9)
        self.assertIn("LOCK.RENEW LOCK.RENEW", " ".join(received))

    def test_wait_is_not_shortened_by_a_node_that_hangs_before(self) -> None:
        replies = iter(["$-1", ":7"])
        nodes = [
            self.hanging_node("LOCK.OPEN"),
            self.node(lambda command: next(replies) if command == "LOCK.ACQUIRE" else None),
        ]
        with Client(nodes, timeout=3).lock("x", wait=0.8) as lock:
            self.assertEqual(lock.token, 7)

    def test_wait_moves_on_from_a_node_that_hangs(self) -> None:
        nodes = [
            self.hanging_node("LOCK.ACQUIRE"),
            self.node(lambda command: ":7" if command == "LOCK.ACQUIRE" else None),
        ]
        with (
            mock.patch("quorate.nodes.PING_INTERVAL", 0.1),
            Client(nodes, ttl=3, timeout=3).lock("x") as lock,
        ):
            self.assertEqual(lock.token, 7)

    def test_wait_moves_on_from_a_node_that_stops_after_a_long_time(self) -> None:
        def stop(command: str) -> str | None:
            if command != "LOCK.ACQUIRE":
                return None
            time.sleep(2)
            return DOWN

        nodes = [self.node(stop), self.node(lambda command: ":7" if command == "LOCK.ACQUIRE" else None)]
        with Client(nodes, ttl=1, timeout=1.5).lock("x") as lock:
            self.assertEqual(lock.token, 7)

    def test_fork_does_not_hold_the_lock_and_does_not_release_it(self) -> None:
        received = []

        def reply(command: str) -> str | None:
            received.append(command)
            return ":7" if command == "LOCK.ACQUIRE" else None

        with Client([self.node(reply)]).lock("x") as lock:
            if (child := os.fork()) == 0:
                held = lock.holds()
                lock.release()
                os._exit(held)
            self.assertEqual(os.waitpid(child, 0)[1], 0)
            self.assertNotIn("LOCK.CLOSE", received)
            self.assertTrue(lock.holds())

    def test_observer_shows_values_that_are_not_text(self) -> None:
        holders = "*2\r\n:1\r\n*1\r\n*5\r\n:3\r\n:7\r\n:1\r\n$2\r\n\udcff!\r\n:0"
        node = self.node(lambda command: holders if command == "LOCK.OBSERVE" else None)
        self.assertEqual(next(Client([node]).observe("x")), [Holder(7, "\ufffd!")])

    def test_observer_moves_on_from_a_node_that_stops_after_a_long_time(self) -> None:
        def stop(command: str) -> str | None:
            if command != "LOCK.OBSERVE":
                return None
            time.sleep(1.5)
            return DOWN

        nodes = [
            self.node(stop),
            self.node(lambda command: "*2\r\n:1\r\n*0" if command == "LOCK.OBSERVE" else None),
        ]
        self.assertEqual(next(Client(nodes, timeout=1).observe("x")), [])

    def test_wrong_password_fails_once_each_node_has_refused_it(self) -> None:
        logins = []

        def reply(command: str) -> str | None:
            if command == "AUTH":
                logins.append(command)
                return "-WRONGPASS invalid username-password pair or user is disabled."
            return None

        nodes = [self.node(reply).replace("//", "//user:wrong@") for _ in range(2)]
        with self.assertRaises(redis.exceptions.AuthenticationError):
            Client(nodes, timeout=5).lock("x")
        self.assertEqual(len(logins), 2)

    def test_wait_fails_if_no_node_answers(self) -> None:
        nodes = [self.node(lambda command: DOWN if command in ("LOCK.ACQUIRE", "LOCK.RENEW") else None)]
        with self.assertRaises(redis.exceptions.ResponseError):
            Client(nodes, ttl=1, timeout=1).lock("x")


if __name__ == "__main__":
    unittest.main()
