"""Nodes that are far apart or have slow disks, with default settings and clients that write."""

import time
from pathlib import Path

import pytest

from cluster import LOOPBACK, until
from server.actions import leadership, writing
from server.link import Link

STEADY_SECONDS = 30


def failover_seconds(cluster):
    until(lambda: {cluster.leader().id} == {leadership(node)[0] for node in cluster.nodes})
    leader = cluster.leader()
    began = time.monotonic()
    leader.kill()
    until(lambda: any(leadership(node)[0] == node.id for node in cluster.others(leader)))
    seconds = time.monotonic() - began

    leader.start()
    return round(seconds, 1)


@pytest.mark.benchmark
@pytest.mark.parametrize(("round_trip_millis", "sync_millis"), [(1, 0), (300, 0), (800, 0), (0, 350)])
def test_distance(cluster, record_property, round_trip_millis, sync_millis):
    library = cluster.compile_library(Path(__file__).with_name("slow_sync.c"), f"-DMICROS={sync_millis}000")
    for node in cluster.add_servers():
        link = Link(cluster, cluster.port(), node.peer_port, delay=round_trip_millis / 2000)
        node.command += ["--peer-listen", f"{LOOPBACK}:{link.target}"]
        node.host.environment = {"LD_PRELOAD": library}
    cluster.bootstrap(*cluster.nodes)
    leader = cluster.leader()

    with writing(*cluster.nodes):
        _, term = leadership(leader)
        time.sleep(STEADY_SECONDS)
        record_property("elections without a fault", leadership(leader)[1] - term)
        record_property("seconds until a new leader", [failover_seconds(cluster) for _ in range(3)])
