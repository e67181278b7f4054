"""Certificates of nodes and clients, and their replacement under load; users and their permissions."""

import json
import os
import shutil
import subprocess
import threading
import time

import redis
from redis.exceptions import NoPermissionError


from claims import equal, eventually, until
from cluster import HOST, TIMEOUT, Cluster

PASSWORD = "correct horse"
# A node looks at its certificates every second.
RELOAD_SECONDS = 2.5


class SecureCluster(Cluster):
    """Nodes at 127.0.0.1 to 127.0.0.3, which have certificates."""

    def __init__(self, binary, directory):
        super().__init__(binary, directory)
        self.certificates = directory / "certificates"
        self.issue("issue", *(f"127.0.0.{node.number},{HOST}" for node in self.nodes), "--user", "ann")
        password = directory / "password"
        password.write_text(f"{PASSWORD}\n")
        peers = ",".join(f"{node.number}=127.0.0.{node.number}:{node.peer_port}" for node in self.nodes)
        for node in self.nodes:
            node.command[node.command.index("--cluster") + 1] = peers
            node.command += ["--tls", str(self.directory(node)), "--password-file", str(password)]

    def directory(self, node):
        return self.certificates / f"127.0.0.{node.number}"

    def issue(self, *arguments):
        command = [self.binary, "certificates", *arguments, "--dir", str(self.certificates)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT)

    def client(self, node, password=PASSWORD, **options):
        """A client that trusts the authorities in the directory."""
        options["password"] = password
        authority = str(self.certificates / "ca.crt")
        return redis.Redis(
            HOST, node.port, ssl=True, ssl_ca_certs=authority, socket_timeout=TIMEOUT, **options
        )

    def status(self, node, *arguments):
        return super().status(node, "--tls", str(self.certificates), *arguments)


class Load(threading.Thread):
    """Connects, writes and reads through all nodes in turn. A client retries elsewhere."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster, self.stopping, self.done, self.failed = cluster, threading.Event(), 0, []

    def run(self):
        while not self.stopping.is_set():
            node = self.cluster.nodes[self.done % 3]
            try:
                with self.cluster.client(node) as client:
                    client.set("load", self.done)
                    equal(client.get("load"), str(self.done).encode())
            except Exception as error:  # any error counts
                self.failed.append(f"{type(error).__name__}: {error}")
            self.done += 1


def security(claims, binary, directory):
    os.environ["QUORATE_PASSWORD"] = PASSWORD  # for the commands
    try:
        with SecureCluster(binary, directory) as cluster:
            everything(claims, cluster)
    finally:
        del os.environ["QUORATE_PASSWORD"]


def everything(claims, cluster):
    with claims.claim("nodes with certificates elect leaders, and redis-py writes over TLS with a password"):
        cluster.leader()
        with cluster.client(cluster.nodes[0]) as client:
            assert client.set("secret", "value")
            equal(client.get("secret"), b"value")
    with claims.claim("a command takes the password from the environment if a URL has none"):
        url = f"rediss://{HOST}:{cluster.nodes[0].port}"
        command = [cluster.binary, "status", "--connect", url, "--tls", str(cluster.certificates)]

        def is_healthy():
            shown = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
            equal((shown.returncode, shown.stderr), (0, ""))

        eventually("there is a leader", is_healthy, TIMEOUT)
    with claims.claim("a client without TLS gets no reply"):
        try:
            with cluster.nodes[0].client(retries=0, socket_timeout=5) as client:
                client.ping()
            raise AssertionError("it was served")
        except redis.exceptions.ConnectionError:
            pass
    users(claims, cluster)
    exchange(claims, cluster)
    wrong_node(claims, cluster)
    lost_disk(claims, cluster)


def refused(act):
    """Expects that a user may not do this."""
    try:
        act()
    except NoPermissionError:
        return
    raise AssertionError("it was allowed")


def users(claims, cluster):
    one, two = cluster.nodes[:2]
    admin = cluster.client(one)
    with claims.claim(
        "a user of redis-py's ACL commands logs in at another node, and uses only its own keys"
    ) as note:
        key_permissions = {"keys": ["billing:*"], "categories": ["+@all", "-@dangerous"]}
        assert admin.acl_setuser("billing", enabled=True, passwords=["+secret"], **key_permissions)
        equal(admin.acl_getuser("billing")["keys"], ["~billing:*"])
        began = time.monotonic()
        billing = cluster.client(two, "secret", username="billing")
        equal(billing.acl_whoami(), "billing")
        note(f"logged in after {time.monotonic() - began:.2f} s")
        with billing.lock("billing:invoices", timeout=60) as lock:
            lock.extend(10)
        refused(lambda: billing.get("salaries"))
        refused(lambda: billing.eval("return redis.call('GET', 'salaries')", 0))
        refused(lambda: billing.lock("salaries", timeout=60).acquire())
        with billing.pipeline() as pipe:
            refused(pipe.set("billing:1", 1).set("salaries", 1).execute)
        equal(billing.get("billing:1"), None)
        equal(cluster.client(two).acl_log()[0]["username"], "billing")  # each node has its own log
    with claims.claim(
        "a right that is withdrawn at one node ends for the open connections of another"
    ) as note:
        admin.acl_setuser("billing", enabled=True, commands=["-set"])
        began = time.monotonic()

        def ended():
            try:
                return not billing.set("billing:1", 1)
            except NoPermissionError:
                return True

        until("it ends", ended, TIMEOUT)
        note(f"after {time.monotonic() - began:.2f} s")
    with claims.claim("a certificate is the login of its user"):
        admin.acl_setuser("ann", enabled=True, commands=["+acl|whoami"])
        files = cluster.certificates / "user-ann"
        certificate = {"ssl_certfile": str(files / "tls.crt"), "ssl_keyfile": str(files / "tls.key")}

        def logged_in():
            with cluster.client(two, None, **certificate) as client:
                return client.acl_whoami() == "ann"

        def look():
            try:
                return logged_in()
            except redis.exceptions.AuthenticationError:
                return False  # this node has not heard of the user yet

        until("she is logged in", look, TIMEOUT)


def lost_disk(claims, cluster):
    last = cluster.nodes[-1]
    with claims.claim("a node that has lost its disk joins again, with its certificate as login"):
        last.process.kill()
        last.ended()
        shutil.rmtree(last.data)
        last.start()
        until("it rejoins", lambda: "node 4 ready" in last.log.read_text(), TIMEOUT)


def exchange(claims, cluster):
    load = Load(cluster)
    load.start()
    with claims.claim(
        "the authority and all certificates are replaced under load, and no request fails"
    ) as note:
        issuer = lambda: json.loads(
            subprocess.run(
                [cluster.binary, "certificates", "-o", "json", "--dir", str(cluster.certificates)],
                capture_output=True,
                text=True,
                timeout=TIMEOUT,
            ).stdout
        )[-1]["issuer"]
        old = issuer()
        for step in ("add-ca", "issue", "remove-old-ca"):
            cluster.issue(step)
            time.sleep(RELOAD_SECONDS)
        assert issuer() != old
        before = load.done
        until("new connections are served", lambda: load.done > before + 10, TIMEOUT)
        load.stopping.set()
        load.join(TIMEOUT)
        equal(load.failed, [])
        note(f"{load.done} connections")


def wrong_node(claims, cluster):
    last = cluster.nodes[-1]
    with claims.claim("a node with the certificate of another one takes no part"):
        last.process.terminate()
        last.ended()
        right = cluster.directory(last)
        kept = right.rename(right.with_suffix(".kept"))
        shutil.copytree(cluster.directory(cluster.nodes[1]), right)
        last.start()
        refusal = f"the certificate of the peer is not valid for 127.0.0.3:{last.peer_port}"
        until("it is refused", lambda: refusal in cluster.nodes[0].log.read_text(), TIMEOUT)
        shutil.rmtree(right)
        kept.rename(right)
        # It needs no restart.
        cluster.leader()
