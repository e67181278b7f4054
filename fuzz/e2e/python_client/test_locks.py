"""The lock client at nodes that fail, which are sockets of this process."""

import contextlib
import os
import re
import socket
import socketserver
import threading
import time

import pytest
import quorate_client.nodes
import redis
from quorate_client import Client, Holder

from cluster import LOOPBACK, TIMEOUT, until

DOWN = "-CLUSTERDOWN no quorum"
# After a command with this reply, a node answers nobody.
HANG = object()
REPLIES = {"PING": "+PONG", "LOCK.OPEN": ":1", "LOCK.ACQUIRE": ":7", "LOCK.OBSERVE": "*2\r\n:1\r\n*0"}


@pytest.fixture
def received():
    """The names of the commands that all nodes have received."""
    return []


@pytest.fixture
def node(cluster, received):
    """Starts a node, and returns its URL. A reply is a text, a function that returns one, or `HANG`."""

    def start(replies=()):
        hangs = threading.Event()

        class Connection(socketserver.BaseRequestHandler):
            def handle(self):
                with contextlib.suppress(ConnectionError):  # the client has left
                    while data := self.request.recv(4096):
                        for command in re.findall(r"\*\d+\r\n\$\d+\r\n([\w.]+)", data.decode()):
                            self.answer(command)

            def answer(self, command):
                received.append(command)
                reply = (REPLIES | dict(replies)).get(command, "+OK")
                if reply is HANG:
                    hangs.set()
                if not hangs.is_set():
                    self.request.sendall(f"{reply() if callable(reply) else reply}\r\n".encode("latin-1"))

        server = cluster.enter_context(socketserver.ThreadingTCPServer((LOOPBACK, 0), Connection))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        cluster.callback(server.shutdown)
        return f"redis://{LOOPBACK}:{server.server_address[1]}?protocol=2"

    return start


def after(seconds, reply):
    time.sleep(seconds)
    return reply


def test_lock_that_is_granted_after_the_lease_is_acquired_in_another_session(node, received):
    replies = {
        "LOCK.RENEW": lambda: DOWN if received.count("LOCK.OPEN") == 1 else "+OK",
        "LOCK.ACQUIRE": lambda: after(6, ":1") if received.count("LOCK.OPEN") == 1 else ":2",
    }
    with Client([node(replies)], ttl=4).lock("x") as lock:
        assert lock.token == 2
        time.sleep(4.8)
        assert lock.holds()


def test_lease_begins_when_the_node_that_answers_is_asked(node):
    with Client([node({"CLIENT": HANG}), node()], ttl=4, timeout=18).lock("x") as lock:
        assert lock.holds()


def test_lock_is_kept_and_released_although_the_first_host_is_off(cluster, node, received):
    listener = cluster.enter_context(socket.create_server((LOOPBACK, 0), backlog=0))
    for _ in range(3):  # the system drops further attempts to connect
        waiting = cluster.enter_context(socket.socket())
        waiting.setblocking(False)
        waiting.connect_ex(listener.getsockname())

    with Client([f"{LOOPBACK}:{listener.getsockname()[1]}", node()], ttl=4, timeout=8).lock("x") as lock:
        time.sleep(4.8)
        assert lock.holds()
        quorate_client.nodes.failed_at.clear()
    assert "LOCK.CLOSE" in received


@pytest.mark.smoke
def test_renewals_share_a_connection(node, received):
    with Client([node()], ttl=6).lock("x"):
        until(lambda: "LOCK.RENEW LOCK.RENEW" in " ".join(received))


def test_wait_is_not_shortened_by_a_node_that_hangs_before(node):
    nodes = [node({"LOCK.OPEN": HANG}), node({"LOCK.ACQUIRE": [":7", "$-1"].pop})]
    with Client(nodes, timeout=12).lock("x", wait=3.2) as lock:
        assert lock.token == 7


def test_wait_moves_on_from_a_node_that_hangs(node, monkeypatch):
    monkeypatch.setattr(quorate_client.nodes, "PING_INTERVAL", 0.1)
    with Client([node({"LOCK.ACQUIRE": HANG}), node()], ttl=12, timeout=12).lock("x") as lock:
        assert lock.token == 7


def test_wait_moves_on_from_a_node_that_stops_after_a_long_time(node):
    nodes = [node({"LOCK.ACQUIRE": lambda: after(8, DOWN)}), node()]
    with Client(nodes, ttl=4, timeout=6).lock("x") as lock:
        assert lock.token == 7


@pytest.mark.smoke
def test_wait_fails_if_no_node_answers(node):
    with pytest.raises(redis.ResponseError):
        Client([node({"LOCK.ACQUIRE": DOWN, "LOCK.RENEW": DOWN})], ttl=1, timeout=4).lock("x")


@pytest.mark.smoke
def test_fork_does_not_hold_the_lock_and_does_not_release_it(node, received):
    with Client([node()]).lock("x") as lock:
        if (child := os.fork()) == 0:
            held = lock.holds()
            lock.release()
            os._exit(held)

        assert os.waitpid(child, 0)[1] == 0
        assert "LOCK.CLOSE" not in received
        assert lock.holds()


@pytest.mark.smoke
def test_lock_needs_no_clock_of_unix(node, monkeypatch):
    for name in dir(time):
        if name.lower().startswith("clock_"):
            monkeypatch.delattr(time, name)
    with Client([node()]).lock("x") as lock:
        assert lock.holds()


@pytest.mark.smoke
def test_observer_shows_values_that_are_not_text(node):
    holders = "*2\r\n:1\r\n*1\r\n*5\r\n:3\r\n:7\r\n:1\r\n$2\r\n\xff!\r\n:0"
    assert next(Client([node({"LOCK.OBSERVE": holders})]).observe("x")) == [Holder(7, "\ufffd!")]


def test_observer_moves_on_from_a_node_that_stops_after_a_long_time(node):
    nodes = [node({"LOCK.OBSERVE": lambda: after(6, DOWN)}), node()]
    assert next(Client(nodes, timeout=4).observe("x")) == []


@pytest.mark.smoke
def test_wrong_password_fails_once_each_node_has_refused_it(node, received):
    refusal = {"AUTH": "-WRONGPASS invalid username-password pair or user is disabled."}
    nodes = [node(refusal).replace("//", "//user:wrong@") for _ in range(2)]
    with pytest.raises(redis.AuthenticationError):
        Client(nodes, timeout=TIMEOUT).lock("x")
    assert received.count("AUTH") == 2
