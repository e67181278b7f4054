"""The sources of a node's options."""

import pytest

from cluster import LOOPBACK, Server, is_listening

pytestmark = pytest.mark.smoke


def test_command_line_precedes_environment_file_and_stored_settings(cluster, tmp_path):
    node = cluster.add(Server)
    in_file = cluster.port()
    in_environment = cluster.port()
    settings = f'data = "data"\nid = 1\ncluster = "1={node.peer_address}"\nlisten = "{LOOPBACK}:{in_file}"'
    (tmp_path / "quorate.toml").write_text(settings)
    variables = {"QUORATE_CONFIG": "quorate.toml", "QUORATE_LISTEN": f"{LOOPBACK}:{in_environment}"}
    cluster.quorate("init", "--data", "data", "--peer-address", node.peer_address)

    for options, environment, port in [
        (["--listen", node.address], variables, node.port),
        ([], variables, in_environment),
        (["--config", "quorate.toml"], {}, in_file),
        (["--data", "data"], {}, in_file),
    ]:
        node.host.environment = environment
        node.port = port
        node.serve(*options)
        node.wait_until_serving()
        cluster.stop(node)


def test_unknown_option_is_named_with_its_line(cluster, tmp_path):
    (tmp_path / "quorate.toml").write_text("id = 1\nreplace_after = '1h'")
    error = cluster.quorate("serve", "--config", "quorate.toml", status=2).stderr
    assert "quorate.toml:2: unknown option `replace_after`; did you mean `replace-after`?" in error
    assert cluster.quorate("config", "check", "quorate.toml", status=None).stderr == error


def test_deleted_line_no_longer_applies(cluster, tmp_path):
    node = cluster.add(Server)
    http_port = cluster.port()
    cluster.quorate("init", *node.location)

    for line in (f"http = {http_port}", ""):
        (tmp_path / "quorate.toml").write_text(f'data = "{node.data}"\n{line}')
        node.serve("--config", "quorate.toml")
        node.wait_until_serving()
        assert is_listening(http_port) == bool(line)
        # The ports of the running node are no error.
        cluster.quorate("config", "check", "quorate.toml")
        cluster.stop(node)


@pytest.mark.parametrize(
    ("change", "environment", "cause"),
    [
        ({"data": None}, {}, "--data"),
        ({"data": "quorate.toml/data"}, {}, "not a directory"),
        ({"listen": None}, {}, "--listen"),
        ({"listen": "0.0.0.0:7411"}, {}, "no certificates"),
        ({"listen": "127.0.0.1:7511"}, {}, "the same port"),
        ({"http": "192.0.2.1:7611"}, {}, "an address of this host"),
        ({"id": 2}, {}, "--id 2"),
        ({"tls": "missing"}, {}, "missing"),
        ({"password-file": "missing"}, {}, "missing"),
        ({}, {"QUORATE_PASSWORD": ""}, "QUORATE_PASSWORD is empty"),
        ({}, {"QUORATE_TLS_DIR": "tls"}, "unknown variable QUORATE_TLS_DIR"),
    ],
)
def test_check_refuses_what_serve_refuses(cluster, tmp_path, change, environment, cause):
    settings = {"data": "data", "id": 1, "cluster": "1=127.0.0.1:7511", "listen": "127.0.0.1:7411"} | change
    lines = [f'{name} = "{value}"' for name, value in settings.items() if value is not None]
    (tmp_path / "quorate.toml").write_text("\n".join(lines))

    for command in (["config", "check"], ["serve", "--config"]):
        result = cluster.quorate(*command, "quorate.toml", environment=environment, status=None)
        assert result.returncode != 0 and cause in result.stderr, command
    assert not (tmp_path / "data").exists()


def test_file_that_has_lost_its_listen_is_named(cluster, tmp_path):
    node = cluster.add(Server)
    cluster.quorate("init", *node.location)
    (tmp_path / "quorate.toml").write_text(f"data = '{node.data}'\nlisten = '{node.address}'\n")
    node.serve("--config", "quorate.toml")
    node.wait_until_serving()
    cluster.stop(node)

    (tmp_path / "quorate.toml").write_text(f"data = '{node.data}'\n")
    for command in ("config check", "serve --config"):
        error = cluster.quorate(*command.split(), "quorate.toml", status=1).stderr
        assert "quorate.toml lacks `listen`" in error and "no longer applies" not in error
