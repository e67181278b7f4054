"""Names with several IP addresses, whose nodes are sockets of this process."""

import socket
import threading

import pytest
import redis

from cluster import LOOPBACK, TIMEOUT
from quorate_client import connections, nodes

SILENT = "127.0.0.2"


@pytest.fixture
def listener(monkeypatch):
    """Listens at the second address of each name. The first address has a full queue, and drops packets."""
    with socket.create_server((LOOPBACK, 0)) as working:
        port = working.getsockname()[1]
        with socket.create_server((SILENT, port), backlog=0), socket.create_connection((SILENT, port)):
            found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port)) for ip in (SILENT, LOOPBACK)]
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
            monkeypatch.setattr(connections, "answered", {})
            working.settimeout(TIMEOUT)
            yield working


@pytest.mark.smoke
@pytest.mark.parametrize("scheme", ["redis", "rediss"])
def test_silent_address_does_not_hide_the_next_one(listener, scheme):
    client = nodes.connect(f"{scheme}://node.example:1?socket_connect_timeout=3600", TIMEOUT)

    def ping():
        with pytest.raises(redis.ConnectionError):
            client.ping()

    pinging = threading.Thread(target=ping, daemon=True)
    pinging.start()
    with listener.accept()[0] as accepted:
        assert accepted.recv(1) == {"redis": b"*", "rediss": b"\x16"}[scheme]
    pinging.join()
    assert connections.look_up("node.example", 1)[0][1][0] == LOOPBACK, "the next connection begins there"


def test_connection_times_out_if_the_other_address_refuses(listener):
    listener.close()
    with pytest.raises(redis.TimeoutError):
        nodes.connect("node.example:1", 0.1).ping()
