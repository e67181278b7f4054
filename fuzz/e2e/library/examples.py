"""The examples of the library as nodes, and their operator."""

import json

from cluster import http_request, until


def add_replicas(cluster, example, arguments=lambda node: [node.data], count=3):
    """Adds nodes whose last arguments are their own address and those of the first three nodes."""
    nodes = [cluster.add() for _ in range(count)]
    founders = [node.peer_address for node in nodes[:3]]
    for node in nodes:
        node.command = [
            cluster.program(f"examples/{example}"),
            *arguments(node),
            node.peer_address,
            *founders,
        ]
    return nodes


def bootstrap(*nodes, options=()):
    """Starts a new cluster, and returns its processes."""
    cluster = nodes[0].cluster
    processes = cluster.start(*nodes)
    cluster.quorate("init", "--connect", nodes[0].peer_address, *options)
    return processes


def bootstrap_ready(*nodes, options=()):
    for process in bootstrap(*nodes, options=options):
        assert process.line().endswith("ready")


def start_ready(*nodes):
    for process in [node.start() for node in nodes]:
        assert process.line().endswith("ready")


def try_request(address, path, body=None):
    """Returns the status and the text of a response, unless the node is down or unavailable."""
    post = ["POST", json.dumps(body), {"Content-Type": "application/json"}] if body else []
    status, text = http_request(address, path, *post)
    return status not in (None, 503) and (status, text)


class Deployment:
    """A program that reads the variables `RELEASE` and `TLS`, and an operator with the command line."""

    def __init__(self, cluster, has_tls):
        self.cluster = cluster
        self.has_tls = has_tls
        if has_tls:
            self.quorate("certificates issue 127.0.0.1 --user web --operator ann")

    def bootstrap(self, *nodes):
        bootstrap_ready(*nodes, options=["--tls", "certificates/operator-ann"] * self.has_tls)

    def environment(self, certificate):
        return {"RELEASE": "1"} | ({"TLS": f"certificates/{certificate}"} if self.has_tls else {})

    def add(self, port):
        node = self.cluster.add()
        node.peer_port = port
        node.host.data = self.cluster.directory / f"data-{port}"
        node.host.environment = self.environment("127.0.0.1")
        return node

    def quorate(self, words, at=None, status=0, certificate="operator-ann"):
        """Runs a command, with the node `at` if it needs one. Returns the output, or else the error."""
        if at:
            words += f" --connect {at.peer_address}" + f" --tls certificates/{certificate}" * self.has_tls
        result = self.cluster.quorate(*words.split(), status=status, environment={"SUDO_USER": "ann"})

        # A path is not broken, so that it can be copied.
        too_long = [line for line in result.stdout.splitlines() if len(line) > 80 and " " in line]
        assert "json" in words or not too_long
        return result.stdout if status in (0, 3) else result.stderr

    def insist(self, words, at, status=0):
        """Repeats a command that does no harm twice, since a busy host may cause an election."""
        return until(lambda: self.quorate(words, at, status), ignore=AssertionError)

    def set_aside(self, *nodes):
        """Kills nodes, and renames the directory of node N to old-N."""
        self.cluster.kill(*nodes)
        for node in nodes:
            node.data.rename(node.data.with_name(f"old-{node.number}"))
