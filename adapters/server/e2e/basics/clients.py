"""The part `clients`: the claims of this folder, in order, on one cluster."""

import signal
import time


from basics.bad_input import bad_input
from basics.commands import channels, many_keys, protocols, sentinel, status, transactions
from basics.crashes import bank, kill_all, kill_the_leader, restart, without_a_quorum
from basics.locks import expiry, lock_command, locks, scripts, table, tokens
from claims import equal, until
from cluster import TIMEOUT, Cluster, Writer


def shutdown(claims, cluster):
    with claims.claim("SIGTERM stops each node with exit status 0"):
        for node in cluster.nodes:
            node.send(signal.SIGTERM)
        equal([node.ended() for node in cluster.nodes], [0, 0, 0])


def everything(claims, cluster, only_locks):
    with claims.claim("three processes elect a leader") as note:
        start = time.monotonic()
        cluster.leader()
        note(f"after {time.monotonic() - start:.2f} s")
    status(claims, cluster)
    one, two = (node.client() for node in cluster.others(cluster.leader()))
    locks(claims, one, two)
    scripts(claims, one, two)
    tokens(claims, cluster.nodes)
    if only_locks:
        return
    expiry(claims, one, two)
    transactions(claims, one, two)
    many_keys(claims, one, two)
    table(claims, one, two)
    lock_command(claims, cluster)
    protocols(claims, cluster.nodes[0])
    channels(claims, cluster.nodes)
    sentinel(claims, cluster.nodes)

    writers = [Writer(node) for node in cluster.nodes]
    for writer in writers:
        writer.start()
    until("every node acknowledges writes", lambda: all(len(w.acknowledged) > 50 for w in writers), TIMEOUT)
    killed, command = kill_the_leader(claims, cluster, writers)
    restart(claims, cluster, killed)
    with claims.claim("quorate lock kept its lock during the kill, and its command completed"):
        equal((command.communicate(timeout=TIMEOUT)[0], command.returncode), ("done\n", 0))
    kill_all(claims, cluster, writers)
    bank(claims, cluster)
    without_a_quorum(claims, cluster)
    bad_input(claims, cluster)
    shutdown(claims, cluster)


def clients(claims, binary, directory, only_locks=False):
    # A node compacts a log of large entries at 1/32 of this limit.
    with Cluster(binary, directory, options=["--log-on-disk", "2048"]) as cluster:
        everything(claims, cluster, only_locks)
