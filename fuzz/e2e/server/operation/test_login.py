"""The need for a login belongs to the cluster, and secrets stay out of logs and plain connections."""

import json
import socket

import pytest
import redis

from cluster import LOOPBACK, Server, until
from quorate_client.nodes import ask
from server.logins import PASSWORD, admits, is_closed, requires_password, restart, with_password


def join(cluster, member):
    """Starts a new node without a password, which finds the cluster by its peer addresses."""
    node = cluster.add(Server)
    peers = f"1={member.peer_address},2={node.peer_address}"
    node.serve("--id", 2, "--cluster", peers, "--data", node.data, "--listen", node.address)
    return node


@pytest.fixture
def single(cluster):
    """A cluster of one node, whose password is in a variable."""
    node = cluster.add(Server)
    cluster.quorate("init", *node.location)
    with_password(node)
    node.serve("--data", node.data)
    assert requires_password(node)
    return node


@pytest.mark.smoke
def test_restart_without_the_password_admits_nobody(single):
    restart(single, has_password=False)
    assert is_closed(single)
    with pytest.raises(redis.RedisError, match="--password-file"):
        single.client(password=PASSWORD).ping()

    restart(single, has_password=True)
    assert requires_password(single)


def test_administrator_ends_the_need_for_a_login(single):
    single.client(password=PASSWORD).execute_command("ACL SETUSER default nopass")
    assert requires_password(single)
    restart(single, has_password=False)
    assert admits(single)


@pytest.mark.parametrize("way", ["restore", "recover"])
def test_new_cluster_from_old_data_needs_a_login(cluster, single, way):
    single.quorate("backup", "all.backup", environment=single.host.environment)
    cluster.stop(single)

    node = cluster.add(Server)
    source = ["all.backup"] if way == "restore" else ["--from", single.data, "--accept-data-loss"]
    steps = cluster.quorate(way, *source, *node.location)
    assert f"serve --data {node.data} --password-file FILE" in steps.stdout + steps.stderr
    node.serve("--data", node.data)
    assert is_closed(node)


@pytest.mark.parametrize("founder", [0, 2])
def test_first_node_without_the_password_is_closed_whoever_founds(cluster, founder):
    nodes = cluster.add_servers()
    with_password(*nodes[:2])
    cluster.start(*nodes)
    until(lambda: all("Q108" in node.process.output() for node in nodes))
    nodes[founder].quorate("init", environment=nodes[founder].host.environment)

    assert requires_password(nodes[0]) and requires_password(nodes[1])
    assert is_closed(nodes[2])


def test_password_is_added_node_by_node_without_locking_clients_out(cluster):
    one, two, three = cluster.serve()
    restart(one, has_password=True)
    assert requires_password(one)
    restart(two, has_password=False)
    assert admits(two) and admits(three)
    assert two.client().acl_users() == ["default"]

    assert is_closed(join(cluster, two))
    restart(one, has_password=False)
    assert is_closed(one)

    for node in (two, three):
        restart(node, has_password=True)
        assert requires_password(node)
    restart(three, has_password=False)
    assert is_closed(three)


def test_password_file_is_dropped_only_once_the_cluster_needs_a_login(cluster, tmp_path):
    (tmp_path / "password").write_text(PASSWORD)
    [node] = cluster.add_servers(hosts=[None])
    without_password = node.command
    cluster.quorate("init", *node.location, "--password-file", "password")
    assert "add --password-file" in cluster.run(*without_password, status=1).stderr

    node.serve("--data", node.data)
    assert requires_password(node)
    cluster.stop(node)
    (tmp_path / "password").unlink()
    node.command = without_password
    node.start()
    assert is_closed(node)


@pytest.mark.parametrize("way", ["init", "restore", "serve", "serve and init", "member"])
def test_password_in_a_variable_is_remembered_until_the_cluster_needs_a_login(cluster, way):
    variable = {"QUORATE_PASSWORD": PASSWORD}
    nodes = cluster.serve() if way == "member" else cluster.add_servers()
    node = nodes[0]
    if way == "init":
        cluster.quorate("init", *node.location, environment=variable)
    elif way == "restore":
        [old] = cluster.serve(hosts=[None])
        old.quorate("backup", "open.backup")
        cluster.quorate("restore", "open.backup", *node.location, environment=variable)
    else:
        if way == "member":
            cluster.stop(*nodes)
        with_password(node)
        node.start()
        until(lambda: node.client(password=PASSWORD).ping(), ignore=redis.RedisError)
        cluster.stop(node)
    if way == "serve and init":
        cluster.quorate("init", *node.location)

    for command in (node.command, [node.command[0], "serve", "--data", node.data]):
        assert "set QUORATE_PASSWORD" in cluster.run(*command, status=1).stderr


def test_node_without_the_password_is_degraded_and_passed_over(cluster):
    one, two, three = nodes = cluster.serve()
    for node in nodes:
        restart(node, has_password=True)
        assert requires_password(node)
    restart(three, has_password=False)
    assert is_closed(three)

    def run(*words, password=PASSWORD, **options):
        variables = {"QUORATE_PASSWORD": password, "QUORATE_CONNECT": f"{three.address},{one.address}"}
        return cluster.quorate(*words, environment=variables, **options)

    def is_reported():
        status = json.loads(run("status", "-o", "json", status=None).stdout)
        lacking = [problem["node"] for problem in status["problems"] if "Q412" in problem["cause"]]
        return lacking == [3] and status["verdict"]["reasons"] == ["node 3 reports a problem"]

    until(is_reported)
    assert run("lock", "job", "--", "echo", "ran").stdout == "ran\n"
    assert "check the user" in run("lock", "job", "--", "true", password="wrong", status=1).stderr

    two.client(password=PASSWORD).execute_command("ACL SETUSER ann on >secret +@all ~*")
    as_ann = ["status", "--connect", f"redis://ann:secret@{three.address}"]
    assert "node 3 is degraded\n- this node lacks the password" in run(*as_ann).stdout


def test_certificates_of_an_operator_prepare_and_start_no_node(cluster, single):
    cluster.quorate("certificates", "issue", LOOPBACK)
    single.quorate("backup", "all.backup", environment=single.host.environment)
    operator = single.host.environment | {"QUORATE_TLS": "certificates"}
    for command in ("init --data new", "restore all.backup --data new", f"serve --data {single.data}"):
        assert "QUORATE_TLS names" in cluster.quorate(*command.split(), environment=operator, status=1).stderr
    assert not (cluster.directory / "new").exists()


def test_unreadable_new_password_is_reported(cluster, tmp_path):
    (tmp_path / "password").write_text(PASSWORD)
    node = cluster.add(Server)
    cluster.quorate("init", *node.location, "--password-file", "password")
    node.serve("--data", node.data)
    assert requires_password(node)

    def status(password):
        variables = {"QUORATE_PASSWORD": password, "QUORATE_CONNECT": node.address}
        return cluster.quorate("status", environment=variables).stdout

    (tmp_path / "password").unlink()
    until(lambda: "Q305" in node.process.output())
    assert "degraded\n- the old password stays valid" in status(PASSWORD)

    (tmp_path / "password").write_text("new")
    until(lambda: admits(node, password="new"))
    until(lambda: "is healthy" in status("new"))


def test_quiet_log_has_audit_lines_and_no_password(cluster):
    node = cluster.add(Server)
    cluster.quorate("init", *node.location)
    node.host.environment = {"RUST_LOG": "warn,audit=off,quorate_frontend::acl=debug"}
    node.serve("--data", node.data, "--log", "json")
    client = node.wait_until_serving()

    for command in ("ACL SETUSER ann on > hunter2", "AUTH hunter2 ann"):
        with pytest.raises(redis.RedisError):
            client.execute_command(*command.split())
    lines = [json.loads(line) for line in node.process.output().splitlines() if line.startswith("{")]
    audited = [line["message"] for line in lines if line["target"] == "audit"]
    assert set(audited) == {"ACL SETUSER ann on (password) (no rule)"}
    assert "Q407" in node.process.output() and "hunter2" not in node.process.output()


def test_refused_url_is_not_repeated_with_its_password(cluster):
    error = cluster.quorate("serve", "--data", "data", "--join", "redis://:hunter2@a:1", status=2).stderr
    assert "takes no login" in error and "hunter2" not in error


def test_no_plain_connection_is_opened_after_tls_was_asked_for(cluster):
    cluster.quorate("certificates", "issue", LOOPBACK)
    with socket.create_server((LOOPBACK, 0)) as listener:
        address = f"ann:secret@{LOOPBACK}:{listener.getsockname()[1]}"
        plain, encrypted = f"redis://{address}", f"rediss://{address}"

        for command, environment in [
            (f"status --connect {plain} --tls certificates", {}),
            (f"export --connect {plain},{encrypted} --tls certificates", {}),
            (f"locks --connect {plain}", {"QUORATE_TLS": "certificates"}),
            (f"lock job --on {encrypted},{plain} --tls certificates -- true", {}),
        ]:
            error = cluster.quorate(*command.split(), environment=environment, status=None).stderr
            assert "write rediss://" in error and "secret" not in error, command

        for nodes in ([plain, encrypted], [address, encrypted], [f"{plain}?ssl_ca_certs=ca.crt"]):
            with pytest.raises(ValueError, match="rediss://"):
                ask(nodes, redis.Redis.ping, 1)

        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
