"""Claims about the sources of a node's options: command line, environment, file and stored settings."""

import os
import signal
import subprocess


from claims import equal, until
from cluster import HOST, TIMEOUT, Node, free_ports
from operation.members import pings


def config(claims, binary, directory):
    port, peer_port, *others = free_ports(4)
    node = Node(1, binary, "", port, directory)
    file = directory / "quorate.toml"
    lines = [
        f'data = "{node.data}"',
        "id = 1",
        f'cluster = "1={HOST}:{peer_port}"',
        f'listen = "{HOST}:{others[0]}"',
    ]
    file.write_text("\n".join(lines))
    variables = {**os.environ, "QUORATE_CONFIG": str(file), "QUORATE_LISTEN": f"{HOST}:{others[1]}"}

    def start(*options, environment=None):
        with open(node.log, "ab") as log:
            command = [binary, "serve", *options]
            node.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment
            )
        try:
            until("it serves its clients", lambda: pings(node), TIMEOUT)
        finally:
            node.send(signal.SIGTERM)
            equal(node.ended(), 0)

    with claims.claim(
        "the command line counts before the environment, and that before the file and the stored settings"
    ):
        start("--listen", f"{HOST}:{port}", environment=variables)
        node.port = others[1]
        start(environment=variables)
        node.port = others[0]
        start("--config", str(file))
        start("--data", str(node.data))
    with claims.claim("quorate config check names the line of an unknown option"):
        file.write_text("\n".join([*lines, "replace_after = '1h'"]))
        checked = subprocess.run(
            [binary, "config", "check", str(file)], capture_output=True, text=True, timeout=TIMEOUT
        )
        assert (
            "quorate.toml:5: unknown option `replace_after`; did you mean `replace-after`?" in checked.stderr
        ), checked
        refused = subprocess.run(
            [binary, "serve", "--config", str(file)], capture_output=True, text=True, timeout=TIMEOUT
        )
        equal((refused.returncode, refused.stderr), (2, checked.stderr))
