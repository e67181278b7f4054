"""Malformed and oversized input harms no node and no other client."""

import contextlib
import socket

import pytest
from redis import ResponseError

from cluster import LOOPBACK

pytestmark = pytest.mark.smoke

MALFORMED = {
    "garbage": b"\x00\xff\x13\x37 garbage\r\n\r\n\xfe" * 100,
    "a billion parts": b"*1000000000\r\n",
    "minus five parts": b"*-5\r\n$4\r\nPING\r\n",
    "a part of a gigabyte": b"*2\r\n$3\r\nGET\r\n$1073741824\r\n",
    "a part that is longer than it says": b"*1\r\n$2\r\nPING\r\n",
    "a length of four million digits": b"*1\r\n$4" + b"0" * (4 << 20),
}


@pytest.fixture(autouse=True)
def nothing_else_is_harmed(healthy, one):
    yield
    assert one.set("good", "still")
    assert one.get("good") == b"still"
    assert all(node.is_running() for node in healthy.nodes)
    assert max(node.process.memory_mib() for node in healthy.nodes) < 512


@pytest.mark.parametrize("name", MALFORMED)
def test_malformed_request_gets_an_error_and_closes_its_connection(healthy, name):
    received = b""
    with healthy.nodes[1].connect() as connection:
        # The node may close the connection before it has read everything.
        with contextlib.suppress(ConnectionError):
            connection.sendall(MALFORMED[name])
        with contextlib.suppress(ConnectionError):
            while part := connection.recv(4096):
                received += part

    assert b"-ERR Protocol error" in received


def test_incomplete_request_has_no_effect(healthy, one):
    with contextlib.ExitStack() as connections:
        for _ in range(50):
            connection = connections.enter_context(healthy.nodes[1].connect())
            connection.sendall(b"*3\r\n$3\r\nSET\r\n$4\r\nhalf\r\n$5\r\nval")
        assert one.get("half") is None

    assert one.get("half") is None


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (["SET", "k" * 1025, "v"], "1024"),
        (["SET", "k", "v" * 524_289], "524288"),
        (["MONITOR"], "(?i)monitor"),
        (["GET"], "(?i)'get'"),
        (["INCR", "text"], "integer"),
    ],
)
def test_refused_command_gets_the_reason_and_keeps_its_connection(one, command, reason):
    one.set("text", "text")
    connection = one.client_id()
    with pytest.raises(ResponseError, match=reason):
        one.execute_command(*command)
    assert one.client_id() == connection


def test_garbage_on_the_ports_for_peers_has_no_effect(healthy):
    for sent in (b"\xff" * 4096, b"quorate", b"quorate\x03" + b"\xff" * 24, b"GET / HTTP/1.1\r\n\r\n"):
        for node in healthy.nodes:
            with socket.create_connection((LOOPBACK, node.peer_port)) as connection:
                connection.sendall(sent)

    healthy.leader()
