"""Actions of clients and operators that several tests share."""

import contextlib
import functools
import itertools
import random
import time

import redis

from cluster import Server, repeating, until

# A lease that outlasts any test.
LONG_SECONDS = 3600
LONG_MILLIS = 1000 * LONG_SECONDS
# An expiry or a failover may be this late. Each takes about a second.
LATE_SECONDS = 20
# Exit status of a node that was removed.
REMOVED = 5
# Keys that each write of `writing` sets to the same value.
ATOMIC_KEYS = [f"atomic:{number}" for number in range(20)]


def open_session(client, millis=LONG_MILLIS):
    return client.execute_command("LOCK.OPEN", random.getrandbits(63), millis)


def acquire(client, session, name, wait_millis=0, *options):
    return client.execute_command("LOCK.ACQUIRE", session, name, wait_millis, *options)


def fence(client, lock):
    """The fencing token of a lock of redis-py, or `None` if the lock is lost."""
    return client.execute_command("FENCE", lock.name, lock.local.token)


def next_token(client):
    with client.lock("next token") as lock:
        return fence(client, lock)


def lock_command(cluster, name, script, *options):
    """Starts `quorate lock` with a shell script."""
    command = ["lock", name, "--grace", "1s", *options, "--", "sh", "-c", script]
    process = cluster.spawn(cluster.program("quorate"), *command)
    # The command forwards this signal to the script.
    cluster.callback(process.wait)
    cluster.callback(process.terminate)
    return process


@contextlib.contextmanager
def writing(*nodes):
    """Writes through each node during the `with` block. Yields the growing list of acknowledged keys."""
    acknowledged = []
    numbers = itertools.count()

    def write(client):
        key = f"written:{next(numbers)}"
        with contextlib.suppress(redis.RedisError):
            client.mset(dict.fromkeys([key, *ATOMIC_KEYS], key))
            acknowledged.append(key.encode())
        time.sleep(0.01)

    with repeating(*(functools.partial(write, node.client(retries=0)) for node in nodes)):
        until(lambda: len(acknowledged) > 20)
        yield acknowledged


def assert_written(client, keys):
    assert [key for key in keys if client.get(key) != key] == []
    assert len(set(client.mget(ATOMIC_KEYS))) == 1, "a transaction has taken effect in part"


def leadership(node):
    """The leader's ID and the term, as this node alone sees them."""
    reply = node.client(protocol=2).execute_command("QUORATE.STATUS")
    log = reply[reply.index(b"log") + 1]
    fields = dict(zip(log[::2], log[1::2]))
    return fields[b"leader"], fields[b"term"]


def have_caught_up(node):
    """Whether all members have applied all committed entries."""
    logs = [shown["log"] for shown in node.status()["nodes"]]
    return all(logs) and len({log[name] for log in logs for name in ("commit", "applied")}) == 1


def wait_for_state(node, observer, state="member"):
    """Waits until the observer lists the node in this state, and no removal is under way."""

    def is_listed():
        states = {id: member["state"] for id, member in observer.members().items()}
        return states.get(node.id) == state and not any("leaving" in other for other in states.values())

    until(is_listed)


def join(contact, *options, node=None, state="member"):
    """Starts a new or emptied machine with `--join`."""
    node = node or contact.cluster.add(Server)
    node.serve("--join", contact.address, *node.location, *options)
    wait_for_state(node, contact, state)
    return node


def restore(cluster, backup, *options):
    """Starts the first node of a new cluster from a backup."""
    node = cluster.add(Server)
    assert cluster.quorate("restore", backup, *node.location, *options).stderr == ""
    node.serve("--data", node.data)
    node.wait_until_serving()
    return node
