"""Rolls a loaded cluster from the last release to the checkout, back, and forward again."""

import time

import pytest

from faults.history import successes
from upgrades.clients import TTL_SECONDS
from upgrades.load import Load

# Each wait has a limit of its own.
pytestmark = [pytest.mark.upgrades, pytest.mark.timeout(0)]


def lead_with_each_release(site, load):
    # The hosts of shards choose their leaders, and accept no transfer.
    if site.subject == "shards":
        load.check()
        return

    for release in site.releases:
        node = next(node for node in site.members if node.programs == release)
        name = node.id if release == site.releases.old else node.peer_address
        site.insist_on(release, node, "members", "transfer", name)
        load.check()


def roll(site, load, release, replaces_disks=False):
    """Takes the nodes to a release, the second one by a kill."""
    first, second, third = site.members
    # The node that is alone with its release can get a copy only from the other release.
    for switch, node, lone in [(site.switch, first, first), (site.switch_by_kill, second, third)]:
        switch(node, release)
        lead_with_each_release(site, load)

        if replaces_disks:
            site.operator.empty(lone)
            site.operator.settle()
            load.check()

    # At its next switch, each node loads a snapshot of the other release.
    site.await_snapshots()
    site.switch(third, release)
    load.check()


def test_rolling_upgrade_and_rollback_lose_no_write_and_no_lock(site, releases, seed, record_property):
    site.found(releases.old)
    load = Load(site, seed)
    old_client, new_client = load.clients
    renewed_at = site.history.now() + TTL_SECONDS

    with load.running():
        site.await_snapshots()
        load.check()

        roll(site, load, releases.new, replaces_disks=True)
        roll(site, load, releases.old)
        roll(site, load, releases.new)

        # After a whole lease, a lock that is still held has been renewed.
        time.sleep(max(renewed_at - site.history.now(), 0))
        load.check()

        # A client of the old release has to work only until here.
        load.clients = [new_client]
        old_client.release_its_lock()
        site.finish_upgrade()
        load.check()

        for node in site.members:
            site.switch(node, releases.new)
        load.check()

    new_client.release_its_lock()
    load.judge()
    counts = [f"{len(successes(site.history, op))} {op}s" for op in ("append", "read", "acquire")]
    record_property("acknowledged", ", ".join(counts))
