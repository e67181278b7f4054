"""Files as editors save them, and text that must not control a terminal."""

import json
import shutil
import socket
import ssl
import threading

import pytest

from cluster import require
from server.actions import open_session

pytestmark = pytest.mark.smoke

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16"]
# The end of a line, the commands of a terminal with 7 and with 8 bits, and a change of the direction.
CONTROLS = "Zürich\nfree\x1b[2J\x9b\u202e"
ESCAPED = r"Zürich\nfree\u001b[2J\u009b\u202e"


def save(path, text, encoding):
    path.write_text(text, encoding=encoding, newline="\r\n")
    return path


def single(cluster, *options):
    return cluster.add_servers(*options, hosts=[None])[0]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_node_starts_with_files_from_windows(cluster, tmp_path, monkeypatch, encoding):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("QUORATE_PASSWORD", "sécret word")
    for step in (["issue", "localhost, 127.0.0.1"], ["add-ca"], ["issue"]):
        cluster.quorate("certificates", *step)
    for path in (tmp_path / "certificates").glob("ca.*"):
        save(path, path.read_text(), encoding)
    cluster.quorate("certificates", "issue")
    cluster.quorate("certificates", "remove-old-ca")

    trusted = shutil.copy("certificates/localhost/ca.crt", "trusted.crt")
    assert len(ssl.create_default_context(cafile=trusted).get_ca_certs()) == 1
    for path in (tmp_path / "certificates/localhost").iterdir():
        save(path, path.read_text(), encoding)
    save(tmp_path / "password", "sécret word\n", encoding)
    settings = """
        tls = "certificates/localhost"
        password-file = "password"
        log-on-disk = "8GiB"
        connections = 1_000
    """
    cluster.connect_options = ["--tls", "certificates/localhost"]
    cluster.client_options = {
        "ssl": True,
        "ssl_ca_certs": trusted,
        "password": "sécret word",
    }
    node = single(cluster, "--config", save(tmp_path / "quorate.toml", settings, encoding))
    cluster.bootstrap(node)

    node.quorate("import", save(tmp_path / "keys", '{"key":"ä","value":"1"}\n', encoding))
    assert node.client().get("ä") == b"1"
    # The first release has taken the mark for a part of the password, so clients may be sending it.
    assert node.client(password="\ufeffsécret word").ping()

    (tmp_path / "plain.key").write_text("5a" * 32)
    node.quorate("backup", "backup", "--key", save(tmp_path / "key", "5a" * 32 + "\n", encoding))
    cluster.quorate("backup", "inspect", "backup", "--key", "plain.key")
    cluster.quorate(
        "lock",
        "job",
        "--connect",
        f"127.0.0.1:{cluster.port()}, {node.address}",
        *cluster.connect_options,
        "--",
        "true",
    )


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"hunter2\nhunter3\n", "a line break"),
        (b"\thunter2\n", "a space"),
        ("hunter2\N{NO-BREAK SPACE}".encode(), "a space"),
        ("hunter\N{ZERO WIDTH SPACE}2".encode(), "an invisible character"),
        ("hunter2".encode("utf-16-le"), "save it as UTF-8"),
        ("hunter2é".encode("latin-1"), "save it as UTF-8"),
    ],
)
def test_password_that_nobody_would_type_is_refused(cluster, tmp_path, content, cause):
    (tmp_path / "password").write_bytes(content)
    node = single(cluster, "--password-file", tmp_path / "password")
    error = cluster.run(*node.command, status=1).stderr
    assert cause in error and "hunter" not in error
    assert not node.data.exists()


@pytest.mark.parametrize("form", [[], ["-traditional"]])
def test_encrypted_key_is_called_so(cluster, tmp_path, monkeypatch, form):
    require("openssl")
    monkeypatch.chdir(tmp_path)
    cluster.quorate("certificates", "issue", "127.0.0.1")
    for key in ("certificates/127.0.0.1/tls.key", "certificates/ca.key"):
        encrypt = [
            "openssl",
            "pkey",
            *form,
            "-aes256",
            "-passout",
            "pass:word",
            "-in",
            key,
        ]
        (tmp_path / key).write_text(cluster.run(*encrypt).stdout)

    node = single(cluster, "--tls", "certificates/127.0.0.1")
    assert "tls.key is encrypted" in cluster.run(*node.command, status=1).stderr
    assert "ca.key is encrypted" in cluster.quorate("certificates", "issue", status=1).stderr


def test_list_that_the_shell_has_split_issues_nothing(cluster, tmp_path):
    cluster.quorate("certificates", "--dir", tmp_path / "ca", "issue", "host,", "10.0.0.1", status=2)
    assert not (tmp_path / "ca").exists()


def test_names_and_values_stay_on_their_line(cluster, healthy, one):
    node = healthy.nodes[0]
    one.execute_command("LOCK.ACQUIRE", open_session(one), CONTROLS, 0, "VALUE", CONTROLS)
    one.set(CONTROLS + "!", CONTROLS)

    watch = cluster.spawn(cluster.program("quorate"), "watch", CONTROLS, "--connect", node.address)
    assert watch.line().endswith(f" {ESCAPED}")
    assert f"{ESCAPED}  {ESCAPED}\n" in node.quorate("locks").stdout
    assert f"{ESCAPED}!  {ESCAPED}\n" in node.quorate("export", "-o", "table").stdout

    listed, exported = (
        node.quorate("locks", "Z", "-o", "json").stdout,
        node.quorate("export").stdout,
    )
    assert listed.strip().isprintable() and json.loads(listed)[0]["name"] == CONTROLS
    assert exported.strip().isprintable() and json.loads(exported)["value"] == CONTROLS
    assert node.quorate("locks", "break", CONTROLS).stdout.startswith(ESCAPED)


def test_invalid_argument_is_quoted_on_one_line(cluster):
    for arguments in (
        ["lock", "job", "--ttl", CONTROLS, "--", "true"],
        ["status", CONTROLS],
    ):
        error = cluster.quorate(*arguments, status=2).stderr
        assert ESCAPED in error and error.count("\n") == 1


def test_error_of_a_peer_stays_on_one_line(cluster):
    with socket.create_server(("127.0.0.1", 0)) as peer:

        def refuse():
            with peer.accept()[0] as connection:
                while connection.recv(4096):
                    connection.sendall(f"-ERR {CONTROLS}\r\n".encode())

        threading.Thread(target=refuse, daemon=True).start()
        error = cluster.quorate("members", "--connect", f"127.0.0.1:{peer.getsockname()[1]}", status=1).stderr
    assert ESCAPED in error and error.count("\n") == 1


def test_missing_setting_is_named_without_escapes(cluster, tmp_path):
    (tmp_path / "quorate.toml").touch()
    error = cluster.quorate("config", "check", "quorate.toml", status=1).stderr
    assert error.endswith("were not provided: --data <DIR>\n")
