"""Backups that were made under load, and the export of keys."""

import json
import types

import pytest
from redis import ResponseError

from server.actions import (
    LONG_MILLIS,
    acquire,
    assert_written,
    join,
    next_token,
    open_session,
    restore,
    writing,
)

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def backup(healthy):
    """A plain and an encrypted backup, and facts about their cluster."""
    files = {name: healthy.directory / name for name in ("plain", "encrypted", "key")}
    backup = types.SimpleNamespace(**files)
    backup.key.write_text(f"{'0f' * 32}\n")

    node = healthy.nodes[0]
    client = node.client()
    assert client.set("held", "holder", nx=True, px=LONG_MILLIS)
    backup.session = open_session(client)
    backup.token = acquire(client, backup.session, "nightly")

    with writing(*healthy.nodes) as keys:
        backup.keys = keys.copy()
        assert node.quorate("backup", backup.plain).stderr == ""
        assert node.quorate("backup", backup.encrypted, "--key", backup.key).stderr == ""
    backup.later_token = next_token(client)
    return backup


def test_encrypted_backup_hides_its_keys(backup):
    assert b"written:" in backup.plain.read_bytes()
    assert b"written:" not in backup.encrypted.read_bytes()


def test_inspect_shows_the_contents(cluster, backup):
    shown = json.loads(cluster.quorate("backup", "inspect", backup.plain, "-o", "json").stdout)
    assert shown["application"] == "quorate lock server"
    assert shown["keys"] >= len(backup.keys)
    assert "after entry" in cluster.quorate("backup", "inspect", backup.encrypted, "--key", backup.key).stdout


def test_backup_replaces_a_backup_and_not_its_key(healthy, backup):
    node = healthy.nodes[0]
    key = backup.key.read_text()
    assert "is not a backup" in node.quorate("backup", backup.key, "--key", backup.key, status=1).stderr
    assert backup.key.read_text() == key

    for options in ([], [], ["--key", backup.key], ["--key", backup.key]):
        node.quorate("backup", "nightly", *options)


def test_plain_backup_does_not_replace_an_encrypted_one(healthy, backup):
    encrypted = backup.encrypted.read_bytes()
    assert "is an encrypted backup" in healthy.nodes[0].quorate("backup", backup.encrypted, status=1).stderr
    assert backup.encrypted.read_bytes() == encrypted


def test_backup_to_standard_output_is_refused(healthy):
    assert "name a file" in healthy.nodes[0].quorate("backup", "-", status=2).stderr
    assert not (healthy.directory / "-").exists()


def test_import_and_restore_point_to_each_other(healthy, backup, tmp_path):
    for file in (backup.plain, backup.encrypted):
        assert "`quorate restore`" in healthy.nodes[0].quorate("import", file, status=1).stderr

    for export in ("", as_lines({"key": "a", "value": "b"})):
        (tmp_path / "export").write_text(export)
        refused = healthy.quorate("restore", tmp_path / "export", "--data", tmp_path / "new", status=1)
        assert "`quorate import`" in refused.stderr


def test_damaged_backup_and_wrong_key_are_refused(cluster, backup, tmp_path):
    encrypted = backup.encrypted.read_bytes()
    altered = bytearray(backup.plain.read_bytes())
    altered[len(altered) // 2] ^= 1
    (tmp_path / "other").write_text("ab" * 32)

    for content, options, reason in [
        (altered, [], "cannot be used: "),
        (backup.plain.read_bytes()[:-1], [], "truncated"),
        (encrypted[:-1], ["--key", backup.key], "truncated or altered"),
        (encrypted, ["--key", "other"], "another key"),
        (encrypted, [], "name the file with its key in --key"),
        (b"text", [], "cannot be used: "),
    ]:
        (tmp_path / "bad").write_bytes(content)
        assert reason in cluster.quorate("restore", "bad", "--data", "new", *options, status=1).stderr
        assert not (tmp_path / "new").exists()


def test_restored_cluster_has_the_earlier_writes_and_grows(cluster, backup):
    joined = join(restore(cluster, backup.plain))
    assert_written(joined.client(), backup.keys)


def test_restored_locks_are_held_but_old_sessions_are_not_renewed(cluster, backup):
    client = restore(cluster, backup.plain).client()
    assert not client.set("held", "other", nx=True)
    assert 0 < client.pttl("held") <= LONG_MILLIS
    assert acquire(client, backup.session, "nightly") == backup.token

    with pytest.raises(ResponseError, match="^WRONGCLUSTER"):
        client.execute_command("LOCK.RENEW", backup.session)
    with pytest.raises(ResponseError, match="^WRONGCLUSTER"):
        acquire(client, backup.session, "weekly")
    assert client.execute_command("LOCK.RENEW", open_session(client))


def test_tokens_rise_with_each_restore(cluster, backup):
    first = next_token(restore(cluster, backup.encrypted, "--key", backup.key).client())
    second = next_token(restore(cluster, backup.encrypted, "--key", backup.key).client())
    assert backup.later_token < first < second


def large_collections(client):
    return [
        client.lrange("list", 0, 999) + client.lrange("list", 1000, -1),
        set(client.sscan_iter("set")),
        dict(client.hscan_iter("hash")),
        dict(client.zscan_iter("sorted")),
        client.xrange("stream", count=1000) + client.xrevrange("stream", count=500),
    ]


def test_exported_keys_are_imported_with_values_and_expiry(healthy, one):
    node = healthy.nodes[0]
    one.set(b"\xff\x00", b"\r\n\xfe")
    one.set("leased", "value", px=LONG_MILLIS)
    node.client(db=3).set("text", "größer")
    # These collections do not fit into one reply.
    for first in range(0, 1500, 500):
        names = [f"{number}:{'x' * 900}" for number in range(first, first + 500)]
        one.rpush("list", *names)
        one.sadd("set", *names)
        one.hset("hash", mapping=dict.fromkeys(names, "value"))
        one.zadd("sorted", {name: number / 3 for number, name in enumerate(names)})
        with one.pipeline() as pipeline:
            for name in names:
                pipeline.xadd("stream", {"field": name})
            pipeline.execute()
    collections = large_collections(one)

    exported = node.quorate("export").stdout
    entries = [json.loads(line) for line in exported.splitlines()]
    assert {"database": 3, "key": "text", "value": "größer"} in entries
    assert {"key": {"base64": "/wA="}, "value": {"base64": "DQr+"}} in entries

    one.flushdb()
    node.client(db=3).flushdb()
    assert node.quorate("import", input=exported).stderr == ""
    assert one.get(b"\xff\x00") == b"\r\n\xfe"
    assert one.pttl(b"\xff\x00") == -1
    assert 0 < one.pttl("leased") <= LONG_MILLIS
    assert node.client(db=3).get("text") == "größer".encode()
    assert large_collections(one) == collections
    assert one.keys("*.quorate-import") == []


def test_repeated_import_completes_a_collection(healthy, one):
    node = healthy.nodes[0]
    for _ in range(3):
        one.rpush("list", *["x" * 900] * 500)
    first, second, *rest = node.quorate("export").stdout.splitlines(keepends=True) + [""]
    one.flushdb()

    # An element beyond the limit ends the import after the first line, as an interruption would.
    oversized = "\x02" + (2**20).to_bytes(4, "little").decode() + "x" * 2**20
    node.quorate("import", input=first + as_lines(json.loads(second) | {"value": oversized}), status=1)
    assert 0 < one.llen("list") < 1500

    node.quorate("import", input="".join([first, second, *rest]))
    assert (one.llen("list"), one.dbsize()) == (1500, 1)


def as_lines(*entries):
    return "".join(json.dumps(entry) + "\n" for entry in entries)


@pytest.mark.parametrize(
    ("wrong", "cause"),
    [
        ({"valeu": "c"}, "unknown field `valeu`"),
        ({"expires_at": 1900000000}, "in seconds"),
        ({"expires_at": 1900000000 * 10**6}, "in microseconds"),
        ({"expires_at": 1900000000 * 10**9}, "in nanoseconds"),
        ({"dump": True}, "no dump"),
        # A set whose members are out of order.
        ({"dump": True, "value": "\3\1\0\0\0b\1\0\0\0a"}, "no dump"),
    ],
)
def test_import_writes_nothing_if_a_line_is_wrong(healthy, one, wrong, cause):
    lines = as_lines({"key": "first", "value": "b"}, {"key": "second", "value": "c"} | wrong)
    refusal = healthy.nodes[0].quorate("import", input=lines, status=1).stderr
    assert "line 2: " in refusal
    assert cause in refusal
    assert not one.exists("first")


def test_keys_with_very_long_lifetimes_are_imported(healthy, one):
    lifetimes = [10**13, 10**15 - 1, 2**53 - 1, 10**16 - 1, 2**62]
    for millis in lifetimes:
        one.set(f"for:{millis}", "value", px=millis)
        one.set(f"until:{millis}", "value", pxat=millis)
    keys = one.keys("for:*") + one.keys("until:*")
    exported = healthy.nodes[0].quorate("export").stdout

    assert one.delete(*keys) == 2 * len(lifetimes)
    healthy.nodes[0].quorate("import", input=exported)
    assert all(one.pttl(key) > 10**12 for key in keys)


def test_import_replaces_keys_only_on_request(healthy, one):
    one.set("job", "holder", nx=True, px=LONG_MILLIS)
    one.rpush("queue", "kept")
    session = one.execute_command("LOCK.OPEN", 1, LONG_MILLIS)
    one.execute_command("LOCK.ACQUIRE", session, "report", 0)
    lines = as_lines(
        {"key": "job", "value": "earlier holder", "expires_at": 1700000000000},
        *({"key": key, "value": "imported"} for key in ("queue", "report", "restored")),
    )

    counts = json.loads(healthy.nodes[0].quorate("import", "-o", "json", input=lines).stdout)
    assert counts == {"keys": 1, "existing": 1, "locked": 1, "expired": 1}
    assert one.lrange("queue", 0, -1) == [b"kept"]
    assert one.mget("job", "restored") == [b"holder", b"imported"]

    healthy.nodes[0].quorate("import", "--replace", input=lines)
    assert one.mget("job", "queue") == [b"holder", b"imported"]
    one.execute_command("LOCK.CLOSE", session)
