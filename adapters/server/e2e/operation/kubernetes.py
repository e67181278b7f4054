"""Claims about the manifest for Kubernetes: processes with its settings scale as its guide says.

Each pod gets an address of loopback in place of its name, and a directory in place of its volume.
"""

import json
import pathlib
import random
import re
import shutil
import signal
import subprocess
import urllib.request

import redis

from claims import equal, until
from cluster import TIMEOUT
from operation.members import REMOVED, run

PACKAGING = pathlib.Path(__file__).parents[2] / "packaging"


class StatefulSet:
    """Starts, replaces and deletes pods in the order of Kubernetes. They end with the `with` block."""

    def __init__(self, binary, directory):
        import yaml  # the other parts run without it

        documents = yaml.safe_load_all((PACKAGING / "kubernetes.yaml").read_text())
        (manifest,) = [document for document in documents if document["kind"] == "StatefulSet"]
        self.name, self.spec = manifest["metadata"]["name"], manifest["spec"]
        equal((self.spec["podManagementPolicy"], self.spec["ordinals"]), ("Parallel", {"start": 1}))
        (self.container,) = self.spec["template"]["spec"]["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        (self.list,) = [entry for entry in self.container["env"] if entry["name"] == "QUORATE_CLUSTER"]

        image = (PACKAGING / "Dockerfile").read_text()
        self.defaults = dict(pair.split("=") for pair in re.search("^ENV (.*)", image, re.M)[1].split())
        self.arguments = self.container.get("args") or json.loads(re.search("^CMD (.*)", image, re.M)[1])

        directory.mkdir()
        self.binary, self.directory = binary, directory
        self.network = f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}"
        self.processes, self.started_with = {}, {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            process.kill()
            process.wait(TIMEOUT)

    def set_list(self, count):
        """Lists the pods from 1 to `count`, after the pattern of the first one."""
        first = self.list["value"].split(",")[0]
        self.list["value"] = ",".join(re.sub(r"\b1\b", str(pod), first) for pod in range(1, count + 1))

    def apply(self, replicas):
        """Scales at once. Then replaces the outdated pods from the last one, each while all are ready."""
        wanted = range(1, replicas + 1)
        for pod in self.processes.keys() - wanted:
            self.delete(pod)
        for pod in wanted - self.processes.keys():
            self.start(pod)

        self.await_readiness()
        for pod in reversed(wanted):
            if self.started_with[pod] != self.environment(pod):
                self.delete(pod)
                self.start(pod)
                self.await_readiness()

    def environment(self, pod):
        fields = {
            "metadata.name": f"{self.name}-{pod}",
            "metadata.labels['apps.kubernetes.io/pod-index']": str(pod),
        }
        values = dict(self.defaults)
        for entry in self.container["env"]:
            value = entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
            values[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda name: values[name[1]], value)
        return {name: self.localize(pod, value) for name, value in values.items()}

    def localize(self, pod, value):
        if value == self.container["volumeMounts"][0]["mountPath"]:
            return str(self.volume(pod))
        value = value.replace("0.0.0.0", f"{self.network}.{pod}")
        return re.sub(rf"{self.name}-(\d+)\.{self.spec['serviceName']}", rf"{self.network}.\1", value)

    def volume(self, pod):
        return self.directory / f"data-{pod}"

    def address(self, pod, port):
        return f"{self.network}.{pod}:{self.ports[port]}"

    def start(self, pod):
        environment = self.started_with[pod] = self.environment(pod)
        with open(self.directory / f"node-{pod}.log", "ab") as log:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.processes[pod] = subprocess.Popen([self.binary, *self.arguments], env=environment, **pipes)

    def delete(self, pod):
        self.processes[pod].send_signal(signal.SIGTERM)
        self.processes[pod].wait(TIMEOUT)
        del self.processes[pod]

    def await_readiness(self):
        for pod in self.processes:
            until(f"pod {pod} is ready", lambda pod=pod: self.probe(pod), TIMEOUT)

    def probe(self, pod):
        """Restarts a pod that has stopped, and returns whether the pod is ready."""
        if self.processes[pod].poll() is not None:
            self.start(pod)

        probe = self.container["readinessProbe"]["httpGet"]
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(f"http://{self.address(pod, probe['port'])}{probe['path']}", timeout=TIMEOUT):
                return True
        except OSError:
            return False


def client(pods, pod):
    return redis.Redis.from_url(f"redis://{pods.address(pod, 'redis')}", socket_timeout=TIMEOUT)


def members(pods):
    """The nodes that have not left, as the first pod lists them."""
    shown = run(pods, "members", "--connect", pods.address(1, "redis"), "-o", "json")
    return [entry for entry in json.loads(shown.stdout or "[]") if entry["state"] != "removed"]


def assert_voters(pods, count):
    """Waits until exactly the first `count` pods vote, and checks that the last one has the data."""
    wanted = [(pods.address(pod, "peers"), "member") for pod in range(1, count + 1)]
    found = lambda: sorted((entry["peer_address"], entry["state"]) for entry in members(pods))
    until(f"{count} pods vote", lambda: found() == wanted, TIMEOUT)
    equal(client(pods, count).get("kept"), b"yes")


def scale(pods, count):
    """Changes the list and the replicas together."""
    pods.set_list(count)
    pods.apply(count)
    assert_voters(pods, count)


def remove(pods, *ordinals):
    ids = {entry["peer_address"]: str(entry["id"]) for entry in members(pods)}
    contact = pods.address(1, "redis")
    for pod in ordinals:
        removal = run(pods, "members", "remove", ids[pods.address(pod, "peers")], "--connect", contact)
        equal((removal.returncode, pods.processes[pod].wait(TIMEOUT)), (0, REMOVED))


def kubernetes(claims, binary, directory):
    claim = claims.claim
    with StatefulSet(binary, directory / "unchanged") as pods:
        with claim("the manifest bootstraps a cluster, in which a pod without its volume heals"):
            pods.apply(pods.spec["replicas"])
            assert client(pods, 1).set("kept", "yes")
            pods.delete(3)
            shutil.rmtree(pods.volume(3))
            pods.apply(pods.spec["replicas"])
            assert_voters(pods, 3)

    with StatefulSet(binary, directory / "scaled") as pods:
        with claim("one pod grows to three and five, whose new pods start before the old ones restart"):
            prepared = run(pods, "init", "--data", pods.volume(1), "--peer-address", pods.address(1, "peers"))
            equal(prepared.returncode, 0)
            pods.set_list(1)
            pods.apply(1)
            assert client(pods, 1).set("kept", "yes")
            scale(pods, 3)
            scale(pods, 5)
        with claim("removed pods stay out when they restart, with or without their volumes"):
            remove(pods, 5, 4)
            shutil.rmtree(pods.volume(5))
            for pod in (4, 5):
                pods.start(pod)
            equal([pods.processes[pod].wait(TIMEOUT) for pod in (4, 5)], [REMOVED, REMOVED])
            assert_voters(pods, 3)
        with claim("five pods shrink to three, and grow again on empty volumes"):
            scale(pods, 3)
            shutil.rmtree(pods.volume(4))
            scale(pods, 5)
        with claim("five pods shrink to one, and grow again on old volumes if the list changes first"):
            remove(pods, 5, 4, 3, 2)
            scale(pods, 1)
            pods.set_list(3)
            pods.apply(1)
            scale(pods, 3)
