"""Claims about `quorate lock --on`: a lock on independent stores, and Redlock on the same schedules."""

import contextlib
import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time

import redis


from claims import equal, until
from cluster import HOST, TIMEOUT, Cluster, Node, free_ports

# Lease that expires during a claim, and one that does not, in seconds.
SHORT, LONG = 5, 60
# Duration of the random faults.
FAULTS_SECONDS = 10
# What a Redis server needs to keep its part of a lock.
DURABLE = ("--appendonly", "yes", "--appendfsync", "always")
# A client of Redlock that needs a second for its work.
REDLOCK_JOB = f"""
import sys, time
sys.path = {sys.path}
from uses import stores
assert stores.Redlock(sys.argv[1:]).acquire("paused", {SHORT})
print("acquired", flush=True)
time.sleep(1)
print("written")
"""


class RedisServer(Node):
    """A Redis or Valkey server."""

    def __init__(self, number, binary, directory, options=DURABLE):
        super().__init__(number, binary, "", free_ports(1)[0], directory)
        self.data.mkdir(parents=True)
        self.command = [binary, "--port", str(self.port), "--bind", HOST, "--dir", str(self.data), *options]


class QuorateServer(Node):
    """A cluster of one node. It is bootstrapped whenever it starts without data."""

    def __init__(self, number, binary, directory):
        port, peer_port = free_ports(2)
        super().__init__(number, binary, "", port, directory)
        self.data.mkdir(parents=True)
        self.command = [binary, "serve", "--data", str(self.data)]
        addresses = ["--listen", f"{HOST}:{port}", "--peer-address", f"{HOST}:{peer_port}"]
        self.init = [binary, "init", "--data", str(self.data), *addresses]

    def start(self):
        if not any(self.data.iterdir()):
            subprocess.run(self.init, check=True, capture_output=True)
        super().start()


def answers(store):
    """Whether a store serves its clients."""
    with contextlib.suppress(redis.exceptions.RedisError):
        return store.client(retries=0).set("ready", 1)


def kill(*stores):
    for store in stores:
        store.send(signal.SIGKILL)
    for store in stores:
        store.ended()


def start(*stores):
    for store in stores:
        store.start()
    for store in stores:
        until("the store answers", lambda: answers(store), TIMEOUT)


class Link:
    """The way of one client to a store. While it is cut, it loses what is sent."""

    def __init__(self, store):
        self.store, self.is_cut = store, False
        self.listener = socket.create_server((HOST, 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            near, _ = self.listener.accept()
            try:
                far = socket.create_connection((HOST, self.store.port))
            except OSError:
                near.close()
                continue
            for ends in ((near, far), (far, near)):
                threading.Thread(target=self.forward, args=ends, daemon=True).start()

    def forward(self, source, sink):
        with contextlib.suppress(OSError):
            while sent := source.recv(4096):
                if not self.is_cut:
                    sink.sendall(sent)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class Stores(Cluster):
    """Independent stores. Their processes, and those of `quorate lock`, end with the `with` block."""

    def __init__(self, binary, stores):
        self.binary, self.nodes, self.commands = binary, stores, []

    def __enter__(self):
        start(*self.nodes)
        return self

    def locked(self, name, script, ttl=LONG, wait=TIMEOUT, through=None):
        """Starts `quorate lock` with a shell script."""
        stores = ",".join(f"redis://{HOST}:{store.port}" for store in through or self.nodes)
        options = ["--on", stores, "--ttl", f"{ttl}s", "--wait", f"{wait}s", "--grace", "1s"]
        command = [self.binary, "lock", name, *options, "--", "sh", "-c", script]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.commands.append(process)
        return process

    def run(self, *arguments, **options):
        """Exit status and output of `quorate lock`, and then its errors."""
        process = self.locked(*arguments, **options)
        said, errors = process.communicate(timeout=TIMEOUT)
        return process.returncode, said, errors

    def token(self, name, **options):
        """The token of a new grant."""
        status, said, _ = self.run(name, "echo $QUORATE_TOKEN", **options)
        equal(status, 0)
        return int(said)


def held(process):
    """The numbers that the command of a `quorate lock` prints when it holds the lock."""
    return [int(word) for word in process.stdout.readline().split()]


def lock_on(claims, stores, kind):
    """Claims about one kind of store."""
    claim, one = claims.claim, stores.nodes[0]
    with claim(
        f"{kind}: quorate lock --on passes the token, returns the status of the command, and tokens rise"
    ):
        equal(stores.run("first", "echo $QUORATE_LOCK $QUORATE_TOKEN; exit 7"), (7, "first 1\n", ""))
        equal([stores.token("first") for _ in range(3)], [2, 3, 4])
    with claim(
        f"{kind}: a waiting client gets the lock when it is released, and another gives up with status 3"
    ):
        holder = stores.locked("wanted", "echo 1; sleep 600")
        held(holder)
        waiting = stores.locked("wanted", "echo run")
        equal(stores.run("wanted", "true", wait=0)[0], 3)
        holder.terminate()
        equal(waiting.communicate(timeout=TIMEOUT)[0], "run\n")
    with claim(f"{kind}: a lock outlives the kill -9 of a store, and is renewed without it"):
        holder = stores.locked("kept", f"echo 1; sleep {SHORT + 2}; echo done", ttl=SHORT)
        held(holder)
        kill(one)
        equal(stores.run("kept", "true", wait=0)[0], 3)
        equal((holder.communicate(timeout=TIMEOUT)[0], holder.returncode), ("done\n", 0))
        start(one)
    with claim(f"{kind}: a lock outlives the kill -9 of all stores at once"):
        holder = stores.locked("stored", "echo $QUORATE_TOKEN; sleep 600")
        [token] = held(holder)
        kill(*stores.nodes)
        start(*stores.nodes)
        equal(stores.run("stored", "true", wait=0)[0], 3)
        holder.terminate()
        holder.wait(TIMEOUT)
        equal(stores.token("stored"), token + 1)
    with claim(
        f"{kind}: a client that is cut off from a majority stops its command, and another one takes over"
    ):
        links = [Link(store) for store in stores.nodes]
        holder = stores.locked("cut", "echo $QUORATE_TOKEN; sleep 600", ttl=SHORT, through=links)
        [token] = held(holder)
        for link in links[:2]:
            link.is_cut = True
        equal(stores.token("cut"), token + 1)
        equal(holder.wait(TIMEOUT), 4)
    with claim(f"{kind}: a store that lost its data is replaced, after each lock was acquired without it"):
        kill(one)
        shutil.rmtree(one.data)
        one.data.mkdir()
        token = stores.token("cut", through=stores.nodes[1:])
        start(one)
        equal(stores.token("cut"), token + 1)
    with claim(f"{kind}: a hung store does not stop the others"):
        one.send(signal.SIGSTOP)
        assert stores.token("hung") < stores.token("hung")
        one.send(signal.SIGCONT)


def paused_holder(claims, stores, kind):
    with claims.claim(
        f"{kind}: a holder that was paused past its lease is stopped, and has an older token"
    ) as note:
        script = "echo $$ $PPID $QUORATE_TOKEN; sleep 600"
        holder = stores.locked("paused", script, ttl=SHORT)
        command, parent, token = held(holder)
        paused, began = (holder.pid, parent, command), time.monotonic()
        for process in paused:
            os.kill(process, signal.SIGSTOP)
        equal(stores.token("paused"), token + 1)
        took = time.monotonic() - began
        # It may have renewed the lease up to a third of it before.
        assert took > SHORT / 2, f"taken over after {took:.2f} s"
        for process in reversed(paused):
            os.kill(process, signal.SIGCONT)
        equal(holder.wait(TIMEOUT), 4)
        note(f"taken over after {took:.2f} s")


def paused_redlock(claims, stores, kind):
    with claims.claim(
        f"{kind}: with Redlock, a paused holder continues after another client has acquired the lock"
    ):
        ports = [str(store.port) for store in stores.nodes]
        command = [sys.executable, "-c", REDLOCK_JOB, *ports]
        job = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        stores.commands.append(job)
        equal(job.stdout.readline(), "acquired\n")
        job.send_signal(signal.SIGSTOP)
        until("another client acquires it", lambda: Redlock(ports).acquire("paused", LONG), TIMEOUT)
        job.send_signal(signal.SIGCONT)
        equal(job.communicate(timeout=TIMEOUT)[0], "written\n")


def random_faults(claims, stores, kind):
    """Clients compete while one store at a time is killed, paused or cut off."""
    links, grants, end = (
        [[Link(store) for store in stores.nodes] for _ in range(3)],
        [],
        time.monotonic() + FAULTS_SECONDS,
    )
    log = stores.nodes[0].data.parent / "grants"
    log.touch()

    def compete(through):
        while time.monotonic() < end:
            stores.run(
                "contended",
                f"echo in $QUORATE_TOKEN >>{log}; sleep 0.1; echo out >>{log}",
                SHORT,
                through=through,
            )

    with claims.claim(
        f"{kind}: the lock has one holder at a time while stores are killed, paused and cut off"
    ) as note:
        clients = [threading.Thread(target=compete, args=[through], daemon=True) for through in links]
        for client in clients:
            client.start()
        faults = 0
        while time.monotonic() < end:
            at, fault = random.randrange(3), random.randrange(3)
            store, link = stores.nodes[at], random.choice(links)[at]
            if fault == 0:
                kill(store)
                start(store)
            elif fault == 1:
                store.send(signal.SIGSTOP)
                time.sleep(random.uniform(0, 1))
                store.send(signal.SIGCONT)
            else:
                link.is_cut = True
                time.sleep(random.uniform(0, 1))
                link.is_cut = False
            faults += 1
        for client in clients:
            client.join(TIMEOUT)
        lines = log.read_text().splitlines()
        grants = [int(line.split()[1]) for line in lines[::2]]
        equal(lines, [line for token in grants for line in (f"in {token}", "out")])
        equal(grants, sorted(set(grants)))
        assert len(grants) > 10, grants
        note(f"{len(grants)} grants, {faults} faults")


class Redlock:
    """The algorithm of https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/."""

    def __init__(self, ports):
        self.stores = [redis.Redis(HOST, port, socket_timeout=0.2, retry=None) for port in ports]

    def acquire(self, name, seconds):
        """The value of the lock; `None` if another client holds it."""
        value, start, granted = secrets.token_hex(), time.monotonic(), 0
        for store in self.stores:
            with contextlib.suppress(redis.exceptions.RedisError):
                granted += bool(store.set(name, value, nx=True, px=1000 * seconds))
        is_valid = time.monotonic() - start < 0.99 * seconds
        if is_valid and granted > len(self.stores) / 2:
            return value
        for store in self.stores:
            with contextlib.suppress(redis.exceptions.RedisError):
                store.eval(
                    "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1])",
                    1,
                    name,
                    value,
                )
        return None


def restarts(claims, binary, server, directory, kind):
    """The first client does not reach the third store.

    The second store restarts, and then comes another client.
    """
    claim = claims.claim
    for options in ((), DURABLE):
        name = " ".join(options) or "its default configuration"
        servers = [RedisServer(at, server, directory / str(len(options)), options) for at in (1, 2, 3)]
        with Stores(binary, servers) as stores:
            links = [Link(store) for store in stores.nodes]
            links[2].is_cut = True
            assert Redlock([link.port for link in links]).acquire("job", LONG)
            held(stores.locked("job", "echo $QUORATE_TOKEN; sleep 600", through=links))
            kill(stores.nodes[1])
            start(stores.nodes[1])
            other = Redlock([store.port for store in stores.nodes]).acquire("job", LONG)
            status, _, errors = stores.run("job", "true", wait=0)
        if options:
            with claim(
                f"{kind} with {name}: after the restart of a store, Redlock does not grant a held lock"
            ):
                equal(other, None)
            with claim(f"{kind} with {name}: nor does quorate lock"):
                equal((status, "forgets locks" in errors), (3, False))
        else:
            with claim(f"{kind} with {name}: after the restart of a store, Redlock grants a held lock again"):
                assert other
            with claim(f"{kind} with {name}: quorate lock warns that the store forgets locks"):
                assert "forgets locks when it restarts" in errors, errors


def stores(claims, binary, directory):
    servers = {name: shutil.which(name) for name in ("redis-server", "valkey-server")}
    kinds = {"quorate": [QuorateServer(at, binary, directory / "quorate") for at in (1, 2, 3)]}
    for name, server in servers.items():
        if server is None:
            claims.skip(name, "it is not installed")
            continue
        version = subprocess.run(
            [server, "--version"], capture_output=True, text=True, check=True
        ).stdout.split()[2]
        kind = f"{name} {version[2:]}"
        kinds[kind] = [RedisServer(at, server, directory / name) for at in (1, 2, 3)]
        restarts(claims, binary, server, directory / f"{name}-restarts", kind)
    for kind, nodes in kinds.items():
        with Stores(binary, nodes) as running:
            lock_on(claims, running, kind)
            paused_holder(claims, running, kind)
            paused_redlock(claims, running, kind)
            random_faults(claims, running, kind)
