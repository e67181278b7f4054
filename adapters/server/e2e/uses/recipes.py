"""Runs the examples of the pages for operators, and for users of other services."""

import contextlib
import os
import pathlib
import re
import signal
import subprocess
import sys


from claims import equal
from cluster import TIMEOUT, Cluster, free_ports
from uses.jobs import PYTHON, ROOT
PAGES = ["from-etcd.md", "from-zookeeper.md"]


def secured(claims, binary, directory):
    """Runs the commands of the page for operators that start a cluster with TLS and a password."""
    page = (ROOT / "docs/server/guides/operations.md").read_text()
    script = re.search(r"^## Three nodes with TLS.*?^```sh\n(.*?)^```", page, re.M | re.S)[1]
    for documented, port in zip(("7411", "7511"), free_ports(2)):
        script = script.replace(documented, str(port))
    path = os.pathsep.join([str(pathlib.Path(binary).parent), str(pathlib.Path(sys.executable).parent), os.environ["PATH"]])
    environment = os.environ | {"PATH": path, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    log = directory / "node-all.log"
    directory.mkdir()
    with claims.claim("the commands of operations.md start three nodes with TLS and a password, and a Python client writes"):
        with open(log, "wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            shell = subprocess.Popen(
                ["bash", "-ec", script], cwd=directory, env=environment, start_new_session=True, **streams
            )
        try:
            equal(shell.wait(TIMEOUT), 0)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)  # the nodes are in its process group
        assert "written: True\n" in log.read_text()


def recipes(claims, binary, directory):
    secured(claims, binary, directory / "secured")
    with Cluster(binary, directory) as cluster:
        cluster.leader()
        for page in PAGES:
            blocks = re.findall(r"^```python\n(.*?)^```", (ROOT / "docs/server/guides" / page).read_text(), re.M | re.S)
            # The pages use the ports of `quorate dev`.
            program = "\n".join(blocks)
            for number, node in enumerate(cluster.nodes, 7411):
                program = program.replace(str(number), str(node.port))
            with claims.claim(f"the examples of {page} run") as note:
                assert blocks, "the page has no examples"
                environment = os.environ | {"PYTHONPATH": os.pathsep.join([*sys.path, str(PYTHON)])}
                command = [sys.executable, "-c", program]
                ended = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT)
                equal((ended.returncode, ended.stderr), (0, ""))
                note(f"{len(blocks)} examples")
