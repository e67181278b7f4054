"""A node and its commands on file systems that lack a call, or restrict it."""

from pathlib import Path

import pytest

from cluster import Host, Server


@pytest.fixture
def volume(cluster, private_mounts):
    """Makes a writable volume. Like squashfs, the file system of its parent cannot sync a directory."""

    def mount(kind, path):
        cluster.run("mount", "-t", kind, kind, path)
        cluster.callback(cluster.run, "umount", "--lazy", path)

    def make(name):
        root = cluster.directory / name
        root.mkdir()
        mount("proc", root)
        mount("tmpfs", root / "fs")
        return root / "fs"

    return make


def start_alone(cluster, data, *origin):
    node = cluster.add(Server, Host(data))
    cluster.quorate(*origin, *node.location)
    node.serve("--data", data)
    return node, node.wait_until_serving()


def test_commands_write_to_volumes_below_a_root_without_sync(cluster, volume):
    cluster.quorate("certificates", "issue", "127.0.0.1", "--dir", volume("certificates"))
    backup = volume("backups") / "all.backup"

    first, client = start_alone(cluster, volume("first"), "init")
    assert client.set("kept", "yes")
    first.quorate("backup", backup)
    first.kill()

    for origin in [["restore", backup], ["recover", "--from", first.data, "--accept-data-loss"]]:
        _, client = start_alone(cluster, volume(origin[0]), *origin)
        assert client.get("kept") == b"yes"


@pytest.mark.smoke
def test_data_are_inspected_and_recovered_with_the_locks_of_nfs(cluster, monkeypatch):
    monkeypatch.setenv("LD_PRELOAD", str(cluster.compile_library(Path(__file__).with_name("nfs_locks.c"))))
    first, client = start_alone(cluster, cluster.directory / "first", "init")
    assert client.set("kept", "yes")
    assert "in use" in cluster.quorate("inspect", first.data, status=1).stderr
    first.kill()

    cluster.quorate("inspect", first.data)
    origin = ["recover", "--from", first.data, "--accept-data-loss"]
    _, client = start_alone(cluster, cluster.directory / "second", *origin)
    assert client.get("kept") == b"yes"
