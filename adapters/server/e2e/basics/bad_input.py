"""Malformed and oversized input harms no node and no other client."""

import contextlib
import socket

from redis.exceptions import ResponseError

from claims import refused
from cluster import HOST, TIMEOUT


def all_of_it(connection, sent):
    """Sends bytes and reads until the node closes the connection."""
    received = b""
    with contextlib.suppress(ConnectionError):  # the node may close before it has read everything
        connection.sendall(sent)
    with contextlib.suppress(ConnectionError):
        while part := connection.recv(4096):
            received += part
    return received


def bad_input(claims, cluster):
    node = cluster.nodes[0]
    good = node.client()
    bad = {
        "garbage": b"\x00\xff\x13\x37 garbage\r\n\r\n\xfe" * 100,
        "a request of a billion parts": b"*1000000000\r\n",
        "a request of minus five parts": b"*-5\r\n$4\r\nPING\r\n",
        "a part of a gigabyte": b"*2\r\n$3\r\nGET\r\n$1073741824\r\n",
        "a part that is longer than it says": b"*1\r\n$2\r\nPING\r\n",
        "a length of four million digits": b"*1\r\n$4" + b"0" * (4 << 20),
    }
    for what, sent in bad.items():
        with claims.claim(f"{what} gets an error and the connection is closed; other clients are served"):
            with node.raw() as connection:
                reply = all_of_it(connection, sent)
            assert b"-ERR Protocol error" in reply, reply
            assert good.set("good", what) and good.get("good") == what.encode()
    with claims.claim("an incomplete request has no effect"):
        half = [node.raw() for _ in range(50)]
        for connection in half:
            connection.sendall(b"*3\r\n$3\r\nSET\r\n$4\r\nhalf\r\n$5\r\nval")
        assert good.ping() and good.get("half") is None
        for connection in half:
            connection.close()
        assert good.ping() and good.get("half") is None
    with claims.claim(
        "an oversized key or value gets an error that states the limit, and the connection stays open"
    ):
        for key, value, limit in (("k" * 1025, "v", "1024"), ("k", b"v" * ((512 << 10) + 1), "524288")):
            reason = refused(ResponseError, lambda: good.set(key, value))
            assert limit in reason, reason
        assert good.ping()
    with claims.claim("an unknown command and a wrong number of arguments get errors that name the command"):
        for command, named in ((("MONITOR",), "monitor"), (("GET",), "'get'"), (("INCR", "good"), "integer")):
            reason = refused(ResponseError, lambda: good.execute_command(*command))
            assert named in reason.lower(), reason
    with claims.claim("garbage on the ports for peers has no effect"):
        for sent in (b"\xff" * 4096, b"quorate", b"quorate\x03" + b"\xff" * 24, b"GET / HTTP/1.1\r\n\r\n"):
            for port in cluster.peer_ports:
                with socket.create_connection((HOST, port), timeout=TIMEOUT) as connection:
                    connection.sendall(sent)
        assert good.set("good", "still") and cluster.leader()
    with claims.claim("all nodes are still running, each with less than 512 MiB") as note:
        assert all(node.runs() for node in cluster.nodes)
        resident = [node.resident_mib() for node in cluster.nodes]
        assert max(resident) < 512, resident
        note("resident " + ", ".join(f"{mib} MiB" for mib in resident))
