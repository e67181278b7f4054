"""Certificates of nodes and clients, users, and their permissions."""

import json
import shutil

import pytest
import redis
from redis.exceptions import AuthenticationError, NoPermissionError

from cluster import Host, repeating, until

PASSWORD = "correct horse"


@pytest.fixture
def nodes(cluster, tmp_path, monkeypatch):
    """Nodes at 127.0.0.1 to 127.0.0.3, with certificates and a password."""
    hosts = [Host(tmp_path / f"node-{number}", f"127.0.0.{number}") for number in (1, 2, 3)]
    cluster.quorate("certificates", "issue", *(host.address for host in hosts), "--user", "ann")
    (tmp_path / "password").write_text(f"{PASSWORD}\n")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("QUORATE_PASSWORD", PASSWORD)
    cluster.connect_options = ["--tls", "certificates"]
    cluster.client_options = {"ssl": True, "ssl_ca_certs": "certificates/ca.crt", "password": PASSWORD}

    for node in cluster.add_servers("--password-file", "password", hosts=hosts):
        node.command += ["--tls", f"certificates/{node.host.address}"]
    cluster.bootstrap(*cluster.nodes)
    return cluster.nodes


def login(directory):
    return {"password": None, "ssl_certfile": f"{directory}/tls.crt", "ssl_keyfile": f"{directory}/tls.key"}


def test_only_clients_with_tls_are_served(cluster, nodes):
    assert nodes[0].client().set("secret", "value")
    assert nodes[1].client().get("secret") == b"value"
    with pytest.raises(redis.ConnectionError):
        nodes[0].client(ssl=False).ping()

    # A URL without a password takes that of the environment.
    command = ["status", "--connect", f"rediss://{nodes[0].address}", "--tls", "certificates"]
    until(lambda: "is healthy" in cluster.quorate(*command).stdout, ignore=AssertionError)


def test_permissions_of_a_user_hold_at_another_node(nodes):
    admin = nodes[0].client()
    permissions = {"keys": ["billing:*"], "categories": ["+@all", "-@dangerous"]}
    assert admin.acl_setuser("billing", enabled=True, passwords=["+secret"], **permissions)
    assert admin.acl_getuser("billing")["keys"] == ["~billing:*"]

    billing = nodes[1].client(username="billing", password="secret")
    assert billing.acl_whoami() == "billing"
    with billing.lock("billing:invoices", timeout=600) as lock:
        lock.extend(10)

    for action in (
        lambda: billing.get("salaries"),
        lambda: billing.eval("return redis.call('GET', 'salaries')", 0),
        billing.lock("salaries", timeout=60).acquire,
        billing.pipeline().set("billing:1", 1).set("salaries", 1).execute,
    ):
        with pytest.raises(NoPermissionError):
            action()
    assert billing.get("billing:1") is None
    assert nodes[1].client().acl_log()[0]["username"] == "billing"

    # A withdrawn permission ends for open connections, too.
    admin.acl_setuser("billing", enabled=True, commands=["-set"])
    with pytest.raises(NoPermissionError):
        until(lambda: not billing.set("billing:1", 1))


def test_certificate_is_the_login_of_its_user(nodes):
    nodes[0].client().acl_setuser("ann", enabled=True, commands=["+acl|whoami"])
    ann = login("certificates/user-ann")
    assert until(lambda: nodes[1].client(**ann).acl_whoami(), ignore=AuthenticationError) == "ann"


def test_authority_is_replaced_without_a_failed_request(cluster, nodes):
    served = []

    def connect_and_write():
        with nodes[len(served) % 3].client(retries=0) as client:
            served.append(client.incr("connections"))

    def issuer():
        return json.loads(cluster.quorate("certificates", "-o", "json").stdout)[-1]["issuer"]

    def reloads(node):
        return node.log.read_text().count("new certificates in")

    old_issuer = issuer()
    with repeating(connect_and_write):
        for step in ("add-ca", "issue", "remove-old-ca"):
            before = {node: reloads(node) for node in nodes}
            cluster.quorate("certificates", step)
            until(lambda: all(reloads(node) > before[node] for node in nodes))

            count = len(served)
            until(lambda: len(served) > count + 10)

    assert issuer() != old_issuer
    assert served == list(range(1, len(served) + 1))


def test_node_does_not_start_with_the_certificate_of_another_one(cluster, nodes):
    three = nodes[2]
    cluster.stop(three)
    shutil.copytree("certificates/127.0.0.2", "certificates/127.0.0.3", dirs_exist_ok=True)

    three.start()
    assert three.process.wait() == 1
    assert f"tls.crt is not valid for {three.peer_address}" in three.process.output()


def test_node_reports_each_bad_renewal_and_keeps_its_certificate(cluster, nodes):
    one, _, three = nodes
    # A renewal usually follows the warning of the expiry, which must not suppress the error.
    cluster.quorate("certificates", "issue", "127.0.0.3", "--days", 5)
    until(lambda: "Q304" in three.process.output())

    cluster.quorate("certificates", "issue", "127.0.0.3", "--dir", "foreign", "--cluster", "other")
    for source, defect in [
        ("certificates/127.0.0.2", f"tls.crt is not valid for {three.peer_address}"),
        ("foreign/127.0.0.3", "a change to the cluster 'other' needs a restart"),
    ]:
        shutil.copytree(source, "certificates/127.0.0.3", dirs_exist_ok=True)
        until(lambda: defect in three.process.output())

    cluster.stop(one)
    one.start()
    cluster.leader()


def test_emptied_node_rejoins_with_its_certificate_as_login(nodes, monkeypatch):
    monkeypatch.delenv("QUORATE_PASSWORD")
    nodes[2].wipe()
    nodes[2].start()
    until(lambda: "node 4 ready" in nodes[2].process.output())
