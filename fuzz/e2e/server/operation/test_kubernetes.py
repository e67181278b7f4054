"""Processes with the settings of the manifests for Kubernetes and Compose do what their guide says.

Each pod gets an address of loopback in place of its name, and directories in place of its volumes.
"""

import json
import random
import re

import pytest
import yaml

from cluster import ROOT, Server, http_request, until
from server.actions import REMOVED

PACKAGING = ROOT / "adapters/server/packaging"
PASSWORD = "correct horse"


class StatefulSet:
    """Starts, replaces and deletes up to five pods, in the order of Kubernetes."""

    def __init__(self, cluster, monkeypatch):
        documents = yaml.safe_load_all((PACKAGING / "kubernetes.yaml").read_text())
        [manifest] = [document for document in documents if document["kind"] == "StatefulSet"]
        self.name = manifest["metadata"]["name"]
        self.spec = manifest["spec"]
        assert (self.spec["podManagementPolicy"], self.spec["ordinals"]) == ("Parallel", {"start": 1})
        [self.container] = self.spec["template"]["spec"]["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}

        image = (PACKAGING / "Dockerfile").read_text()
        self.defaults = dict(pair.split("=") for pair in re.search("^ENV (.*)", image, re.M)[1].split())
        arguments = self.container.get("args") or json.loads(re.search("^CMD (.*)", image, re.M)[1])

        self.network = f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}"
        self.pods = [cluster.add(Server) for _ in range(5)]
        for pod in self.pods:
            pod.host.address = f"{self.network}.{pod.number}"
            pod.port = self.ports["redis"]
            pod.peer_port = self.ports["peers"]
            pod.command = [cluster.program("quorate"), *arguments]

        cluster.quorate("certificates", "issue", ",".join(pod.host.address for pod in self.pods))
        self.secret = cluster.directory / "certificates" / self.pods[0].host.address
        # Commands run as in a container, where the certificate of the node permits too little.
        monkeypatch.setenv("QUORATE_PASSWORD", PASSWORD)
        cluster.connect_options = ["--tls", self.secret]
        cluster.client_options = {"ssl": True, "ssl_ca_certs": self.secret / "ca.crt", "password": PASSWORD}

    def set_list(self, count):
        """Lists the pods from 1 to `count`, after the pattern of the first one."""
        [entry] = [entry for entry in self.container["env"] if entry["name"] == "QUORATE_CLUSTER"]
        first = entry["value"].split(",")[0]
        entry["value"] = ",".join(re.sub(r"\b1\b", str(pod.number), first) for pod in self.pods[:count])

    def apply(self, replicas):
        """Scales at once. Then replaces the outdated pods from the last one, each while all are ready."""
        wanted = self.pods[:replicas]
        for pod in self.pods[replicas:]:
            self.delete(pod)
        until(lambda: all([self.probe(pod) for pod in wanted]))

        for pod in reversed(wanted):
            if pod.host.environment != self.environment(pod):
                self.delete(pod)
                until(lambda: all(map(self.probe, wanted)))

    def scale(self, count):
        """Changes the list and the replicas together."""
        self.set_list(count)
        self.apply(count)
        assert_voters(self.pods[:count])

    def delete(self, pod):
        if pod.is_running():
            pod.process.terminate()
            pod.process.wait()

    def probe(self, pod):
        """Starts a pod that does not run, and returns whether the pod is ready."""
        self.start(pod)
        return self.is_ready(pod)

    def start(self, *pods):
        for pod in pods:
            if not pod.is_running():
                pod.host.environment = self.environment(pod)
                pod.start()

    def is_ready(self, pod):
        probe = self.container["readinessProbe"]["httpGet"]
        return http_request(f"{pod.host.address}:{self.ports[probe['port']]}", probe["path"])[0] == 200

    def environment(self, pod):
        fields = {"metadata.name": f"{self.name}-{pod.number}"}
        values = dict(self.defaults)
        for entry in self.container["env"]:
            match entry:
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    value = fields[path]
                case {"valueFrom": {"secretKeyRef": {"name": self.name, "key": "password"}}}:
                    value = PASSWORD
                case _:
                    value = entry["value"]
            values[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda name: values[name[1]], value)
        return {name: self.localize(pod, value) for name, value in values.items()}

    def localize(self, pod, value):
        if value == self.container["volumeMounts"][0]["mountPath"]:
            return str(pod.data)
        if value == self.container["volumeMounts"][1]["mountPath"]:
            return str(self.secret)
        value = value.replace("0.0.0.0", pod.host.address)
        return re.sub(rf"{self.name}-(\d+)\.{self.spec['serviceName']}", rf"{self.network}.\1", value)


class Compose(StatefulSet):
    """The same containers, with the variables of the services for Compose."""

    def environment(self, pod):
        services = yaml.safe_load((PACKAGING / "compose.yaml").read_text())["services"]
        values = self.defaults | services[f"node{pod.number}"]["environment"]
        return {name: self.localize(pod, str(value)) for name, value in values.items()}

    def localize(self, pod, value):
        if value == "/run/secrets":
            return str(self.secret)
        if value.startswith("${QUORATE_PASSWORD:?"):
            return PASSWORD
        return re.sub(r"node(\d)", rf"{self.network}.\1", super().localize(pod, value))

    def is_ready(self, pod):
        return pod.quorate("locks", status=None).returncode == 0


def assert_voters(pods):
    """Waits until exactly these pods vote, and checks that the last one has the data."""

    def listed():
        members = pods[0].members().values()
        return sorted((one["peer_address"], one["state"]) for one in members if one["state"] != "removed")

    until(lambda: listed() == [(pod.peer_address, "member") for pod in pods])
    assert pods[-1].client().get("kept") == b"yes"


def remove(contact, pods):
    for pod in reversed(pods):
        contact.quorate("members", "remove", pod.peer_address)
        assert pod.process.wait() == REMOVED


@pytest.mark.parametrize("kind", [StatefulSet, Compose])
def test_manifest_is_initialized_heals_and_is_restored(cluster, monkeypatch, kind):
    manifest = kind(cluster, monkeypatch)
    pods = manifest.pods[:3]
    variables = manifest.environment(pods[0])
    assert variables["QUORATE_PASSWORD"] == PASSWORD and "QUORATE_INSECURE" not in variables
    manifest.start(*pods)
    cluster.quorate("init", "--connect", pods[0].address, environment=variables)
    manifest.apply(3)
    assert pods[0].client().set("kept", "yes")
    assert_voters(pods)

    pods[0].wipe()
    manifest.apply(3)
    assert_voters(pods)
    pods[0].quorate("backup", "all.backup")

    cluster.kill(*pods)
    for pod in pods:
        pod.wipe()
    manifest.start(*pods)
    until(lambda: all("`quorate init" in pod.quorate("status", status=None).stderr for pod in pods))
    assert not manifest.is_ready(pods[0])

    # The directory stays as the waiting node has left it.
    manifest.delete(pods[1])
    cluster.quorate("restore", "all.backup", "--data", pods[1].data)
    manifest.apply(3)
    assert_voters(pods)


@pytest.mark.smoke
def test_manifests_need_no_registry_and_build_the_image_once():
    services = yaml.safe_load((PACKAGING / "compose.yaml").read_text())["services"].values()
    assert {service["image"] for service in services} == {"quorate"}
    sources = [("build" in service, service["pull_policy"]) for service in services]
    assert sources == [(True, "build"), (False, "never"), (False, "never")]

    *_, stateful_set = yaml.safe_load_all((PACKAGING / "kubernetes.yaml").read_text())
    [container] = stateful_set["spec"]["template"]["spec"]["containers"]
    assert (container["image"], container["imagePullPolicy"]) == ("quorate", "IfNotPresent")


def test_pods_grow_and_shrink(cluster, monkeypatch):
    manifest = StatefulSet(cluster, monkeypatch)
    first, _, _, fourth, fifth = manifest.pods
    cluster.quorate("init", "--data", first.data, "--peer-address", first.peer_address)
    manifest.set_list(1)
    manifest.apply(1)
    assert first.client().set("kept", "yes")
    manifest.scale(3)
    manifest.scale(5)

    # Removed pods stay out when they restart with their volumes.
    remove(first, [fourth, fifth])
    assert [process.wait() for process in cluster.start(fourth, fifth)] == [REMOVED, REMOVED]
    assert_voters(manifest.pods[:3])

    manifest.scale(3)
    fourth.wipe()
    fifth.wipe()
    manifest.scale(5)
