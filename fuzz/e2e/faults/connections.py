"""Connections to the server and to `programs/node.rs`, with the same methods. Neither repeats a request."""

import json
import random
import socket

import redis

from faults.history import Failure, Refusal

TTL_MS = 2000


class ServerConnection:
    def __init__(self, node, timeout):
        self.redis = node.client(retries=0, socket_timeout=timeout, decode_responses=True)
        self.session = None

    def request(self, *words):
        try:
            return self.redis.execute_command(*words)
        except redis.OutOfMemoryError as error:
            raise Refusal(error) from error
        except redis.RedisError as error:
            raise Failure(error) from error

    def append(self, key, text):
        self.request("APPEND", key, text)

    def read(self, key):
        return self.request("GET", key)

    def acquire(self, key):
        """Returns the fencing token."""
        self.session = self.request("LOCK.OPEN", random.getrandbits(63), TTL_MS)
        return self.request("LOCK.ACQUIRE", self.session, key)

    def lease(self):
        """Returns the seconds, from the start of this call, for which the holder may rely on its lock."""
        self.request("LOCK.RENEW", self.session)
        return TTL_MS / 1000

    def release(self):
        self.request("LOCK.CLOSE", self.session)

    def close(self):
        self.redis.close()


class LibraryConnection:
    def __init__(self, node, timeout):
        try:
            self.socket = socket.create_connection((node.host.address, node.port), timeout)
        except OSError as error:
            raise Refusal(error) from error
        self.replies = self.socket.makefile()

    def request(self, op, **fields):
        try:
            self.socket.sendall(json.dumps({"op": op, **fields}).encode() + b"\n")
            line = self.replies.readline()
        except OSError as error:
            raise Failure(error) from error
        if not line.endswith("\n"):
            raise Failure("the connection was closed")

        reply = json.loads(line)
        if "error" in reply:
            raise (Failure if reply["doubt"] else Refusal)(reply["error"])
        return reply["value"]

    def append(self, key, text):
        self.request("append", key=key, text=text)

    def read(self, key):
        return self.request("read", key=key)

    def acquire(self, key):
        return self.request("acquire", key=key, ttl_ms=TTL_MS)

    def lease(self):
        return self.request("lease")

    def release(self):
        self.request("release")

    def close(self):
        self.replies.close()
        self.socket.close()
