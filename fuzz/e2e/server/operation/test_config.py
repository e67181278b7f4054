"""The sources of a node's options."""

import pytest

from cluster import LOOPBACK, Server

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
