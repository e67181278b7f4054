"""A cluster replaces nodes without a command."""

import shutil

import pytest

from cluster import until
from server.actions import assert_written, join, wait_for_state, writing


def overwrite_log(data):
    for segment in data.glob("*.log"):
        with open(segment, "r+b") as log:
            log.seek(2 * 4096)
            log.write(bytes(range(64)))


def delete_snapshots(data):
    for file in data.glob("*.snapshot"):
        file.unlink()


def delete_log(data):
    for file in [*data.glob("*.log"), *data.glob("*.snapshot"), data / "mark"]:
        file.unlink()


@pytest.mark.smoke
def test_damaged_node_keeps_its_old_files_and_votes_under_a_new_id(cluster):
    one, _, node = cluster.serve()
    # The first healing leaves a snapshot.
    for damage in (shutil.rmtree, overwrite_log, delete_snapshots, delete_log):
        client = node.wait_until_serving()
        for _ in range(20):
            client.set("key", damage.__name__ * 100)
        previous = node.id
        node.kill()
        damage(node.data)

        node.start()
        until(lambda: node.id > previous)
        wait_for_state(node, one)
        assert node.wait_until_serving().get("key").decode() == damage.__name__ * 100
        assert damage in (shutil.rmtree, delete_log) or (node.data / f"node-{previous}").is_dir()


def test_node_rewrites_a_damaged_identity_and_keeps_its_id(cluster):
    *_, node = cluster.serve()
    node.kill()
    (node.data / "identity.json").write_bytes(b"\xff\0{")

    node.start()
    assert until(lambda: node.id) == 3


def test_spare_replaces_a_silent_node_which_returns_as_the_next_spare(cluster):
    one, two, _ = cluster.serve("--replace-after", "5s")
    spare = join(one, "--spare", state="spare")
    with writing(one, two) as keys:
        two.kill()
        wait_for_state(spare, one)
    assert_written(spare.client(), keys)

    two.start()
    wait_for_state(two, one, "spare")
    assert two.id > spare.id
