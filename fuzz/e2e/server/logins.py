"""Gives servers a password, and finds out whom they admit."""

import redis

from cluster import until

PASSWORD = "correct horse"


def with_password(*nodes):
    for node in nodes:
        node.host.environment = {"QUORATE_PASSWORD": PASSWORD}


def restart(node, has_password):
    node.cluster.stop(node)
    node.host.environment = {"QUORATE_PASSWORD": PASSWORD} if has_password else {}
    node.start()


def admits(node, **login):
    """Returns whether the node answers a read after this login, once it knows its users."""

    def reply():
        try:
            with node.client(retries=0, **login) as client:
                return ["admitted", client.dbsize()]
        except redis.AuthenticationError:
            return ["refused"]

    return until(reply, ignore=redis.RedisError)[0] == "admitted"


def requires_password(node):
    return until(lambda: admits(node, password=PASSWORD)) and not admits(node)


def is_closed(node):
    """Waits until the node misses its password, and returns whether it refuses clients."""
    until(lambda: "Q412" in node.process.output())
    return not admits(node) and not admits(node, username="default", password="anything")
