"""A node reads the golden files, and refuses other formats."""

import json
import shutil

import pytest

from cluster import files_in
from server.golden import GOLDEN, exchanges, extract, start_from

pytestmark = pytest.mark.smoke


@pytest.mark.parametrize("suffix", [".backup", ".tar.gz"])
@pytest.mark.parametrize("replies", sorted(GOLDEN.glob("*.json")), ids=lambda path: path.stem)
def test_node_starts_from_a_golden_file(cluster, replies, suffix):
    expected = json.loads(replies.read_text())
    node = start_from(cluster, replies.with_suffix(suffix))
    assert exchanges(node, [request for request, _ in expected]) == expected


@pytest.mark.parametrize(
    "command",
    [
        "serve --data node-1 --listen {0.address} --peer-address {0.peer_address}",
        "dev --data . --port {port}",
        "init --data node-1",
        "join {0.address} --data node-1",
        "restore version-1.backup --data node-1",
        "recover --from node-1 --data new --accept-data-loss",
        "inspect node-1",
        "restore old.backup --data new",
        "backup inspect old.backup",
    ],
)
def test_earlier_format_is_named_and_left_unchanged(cluster, tmp_path, command):
    extract(GOLDEN / "refused/format-4.tar.gz", tmp_path / "node-1")
    shutil.copy(GOLDEN / "refused/format-2.backup", tmp_path / "old.backup")
    shutil.copy(GOLDEN / "version-1.backup", tmp_path)
    before = files_in(tmp_path)

    error = cluster.quorate(*command.format(cluster.add(), port=cluster.port(3)).split(), status=1).stderr
    names = ["old.backup", "format 2"] if "old.backup" in command else ["node-1", "format version 4"]
    for text in [*names, "use the build that"]:
        assert text in error
    assert files_in(tmp_path) == before


def test_lock_is_broken_only_once_the_upgrade_is_finished(cluster):
    node = start_from(cluster, GOLDEN / "version-1.tar.gz")
    holder = node.client()
    session = holder.execute_command("LOCK.OPEN", 12345, 3_600_000)
    assert holder.execute_command("LOCK.ACQUIRE", session, "broken", 0)

    assert "`quorate upgrade`" in node.quorate("locks", "break", "broken", status=1).stderr
    assert holder.execute_command("LOCK.RENEW", session)

    node.quorate("upgrade")
    node.quorate("locks", "break", "broken")
