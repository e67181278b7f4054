"""The library's level: 0 in the last release, and 1 in the checkout. The application's version stays."""

import re
import shutil
import time

import pytest

from cluster import files_in, until
from faults.history import Failure
from faults.round import ask

pytestmark = pytest.mark.upgrades

KEY = "written"
TEXT = "before the upgrade"
# A node that is admitted joins in a fraction of this time, and one that refuses its data has exited.
REFUSAL_SECONDS = 15


def found_with_data(site, release):
    nodes = site.found(release)
    # A write that is repeated may take effect twice.
    site.insist("a write", ask, nodes[0], lambda _, connection: connection.append(KEY, TEXT))
    return nodes


def deploy(site):
    """Rolls a cluster of the old release to the checkout, and leaves the upgrade unfinished."""
    nodes = found_with_data(site, site.releases.old)
    for node in nodes:
        site.switch(node, site.releases.new)
    site.programs = site.releases.new
    return nodes


def upgrade(site):
    nodes = deploy(site)
    site.finish_upgrade()
    return nodes


def bootstrap(site):
    return found_with_data(site, site.releases.new)


def restore(site, release):
    """Replaces the cluster by one that this release restores from the operator's last backup."""
    site.programs = release
    for node in site.members:
        node.programs = release
    site.operator.restore()


def read(site, node, key):
    return site.insist(f"a read on {node}", ask, node, lambda _, connection: connection.read(key))


def assert_serves(site):
    for node in site.members:
        assert read(site, node, KEY).startswith(TEXT)
    assert site.alarms() == []


def levels(site):
    """The active levels that the nodes report, once each is healthy."""
    return {site.report(site.releases.new, node, "status")["level"] for node in site.members}


def await_level(site, level):
    until(lambda: levels(site) == {level})


def assert_upgrade_fails_because_of(site, *culprits):
    error = site.command(site.releases.new, site.members[0], "upgrade", status=1).stderr
    assert {node.id for node in culprits} <= set(map(int, re.findall(r"node (\d+)", error))), error


def data_of(node):
    return {path: checksum for path, checksum in files_in(node.data).items() if path.name != "lock"}


def test_only_finishing_raises_the_level_and_it_does_not_migrate(site, releases):
    one, _, three = deploy(site)
    site.operator.empty(three)
    site.operator.settle()
    site.operator.back_up()
    assert levels(site) == {0}
    assert "quorate upgrade" in " ".join(site.insist_on(releases.new, one, "status").split())
    assert site.report(releases.new, one, "status")["unfinished_upgrade"]
    migrations = read(site, one, "migrations")

    site.finish_upgrade()
    await_level(site, 1)
    assert not site.report(releases.new, one, "status")["unfinished_upgrade"]
    assert read(site, one, "migrations") == migrations

    for node in site.members:
        site.switch(node, releases.new)
    assert levels(site) == {1}
    assert_serves(site)


def test_finishing_names_each_member_that_is_old_or_down(site, releases):
    one, two, three = found_with_data(site, releases.old)
    site.switch(one, releases.new)
    assert_upgrade_fails_because_of(site, two, three)
    assert "cannot run level 1" in site.command(releases.new, two, "upgrade", status=1).stderr
    site.switch(two, releases.new)
    assert_upgrade_fails_because_of(site, three)

    site.switch(three, releases.new)
    two.switch_off()
    until(lambda: not all(row["reachable"] for row in site.report(releases.new, one, "members")))
    assert_upgrade_fails_because_of(site, two)

    site.operator.start(two)
    assert levels(site) == {0}


def test_new_cluster_starts_at_the_level_of_the_checkout(site):
    bootstrap(site)
    assert levels(site) == {1}


@pytest.mark.parametrize("begin", [upgrade, bootstrap])
def test_old_release_refuses_the_data_and_leaves_them_untouched(site, releases, begin):
    *_, node = begin(site)
    await_level(site, 1)
    node.shut_down()
    before = data_of(node)

    node.programs = releases.old
    result = site.run(*node.host.prefix, *node.command_line(), status=1, timeout=REFUSAL_SECONDS)
    output = result.stdout + result.stderr
    assert re.search("format version|later release", output), output
    assert not re.search(r"damage|corrupt|\blost\b", output), output
    assert data_of(node) == before

    node.programs = releases.new
    site.operator.start(node)
    assert_serves(site)


@pytest.mark.parametrize("begin", [upgrade, bootstrap])
def test_empty_node_of_the_old_release_cannot_join(site, releases, begin):
    one, *_ = begin(site)
    members = site.report(releases.new, one, "members")
    late = site.add_node()
    late.listed = list(site.members)
    late.programs = releases.old

    late.switch_on()
    time.sleep(REFUSAL_SECONDS)
    assert [row["id"] for row in site.report(releases.new, one, "members")] == [row["id"] for row in members]
    with pytest.raises(Failure):
        late.check_ready()
    assert levels(site) == {1}
    assert_serves(site)

    # Nothing but its release has kept the node out.
    late.switch_off()
    late.programs = releases.new
    site.members.append(late)
    site.operator.start(late)
    site.operator.settle()
    assert_serves(site)


def test_old_release_restores_only_a_backup_from_before_the_finish(site, releases):
    one, *_ = deploy(site)
    site.operator.back_up()
    site.finish_upgrade()
    site.insist_on(releases.new, one, "backup", "finished")

    error = site.run(releases.old / "quorate", "restore", "finished", "--data", "refused", status=1).stderr
    assert re.search(r"has format \d+", error), error
    assert not (site.directory / "refused").exists()

    restore(site, releases.old)
    assert_serves(site)


@pytest.mark.parametrize("site", ["shards"], indirect=True)
def test_shard_that_is_recovered_before_the_finish_can_be_rolled_back(site, releases):
    one, *others = nodes = deploy(site)
    for node in nodes:
        node.switch_off()
    for node in others:
        shutil.rmtree(node.data / "shard-1")

    remains = one.data.rename(one.data.with_name("remains"))
    site.operate("recover", "--from", remains, "--data", one.data, "--lost", "shard-1", "--accept-data-loss")
    site.operator.start(*nodes)
    site.operator.settle()

    for node in nodes:
        site.switch(node, releases.old)
    assert_serves(site)


def test_checkout_restores_a_backup_of_the_old_release_at_its_own_level(site, releases):
    found_with_data(site, releases.old)
    site.operator.back_up()
    restore(site, releases.new)
    assert_serves(site)
    assert levels(site) == {1}


@pytest.mark.parametrize("site", ["server"], indirect=True)
def test_server_keeps_its_limits_until_the_upgrade_is_finished(site, releases):
    def lock_limits(*nodes):
        return {site.report(releases.new, node, "limits")["locks"]["limit"] for node in nodes}

    one, two, three = found_with_data(site, releases.old)
    site.switch(one, releases.new)
    for node in (one, two):
        refusal = site.command(releases.new, node, "limits", "--locks", 9, status=1).stderr
        assert "`quorate upgrade`" in refusal
    assert lock_limits(one) == {8192}
    site.await_snapshots()
    site.switch(one, releases.old)
    assert_serves(site)

    for node in site.members:
        site.switch(node, releases.new)
    site.finish_upgrade()
    assert lock_limits(one, two, three) == {100_000}
