"""`quorate dev` on a terminal: kills and restarts a node with a key, while clients use the others."""

import fcntl
import os
import pty
import random
import re
import signal
import socket
import struct
import subprocess
import termios
import threading
import time

import redis

from claims import equal, eventually, until
from cluster import HOST, TIMEOUT

ROWS, COLUMNS = 32, 80
# Time without requests.
IDLE_SECONDS = 3
NODES = 3
# A row of the table: node, role, term, leader, commit, applied, address.
ROW = re.compile(r" +(\d+)  ([a-z-]+) +(\d+) +(\d+|-) +(\d+) +(\d+)  ([\d.:]+)$")
CONTROL = re.compile(r"\x1b\[([\d;?]*)([A-Za-z])|(.)", re.DOTALL)
# The beginning of a control sequence, at the end of what was read.
INCOMPLETE = re.compile(r"(\x1b(\[[\d;?]*)?)?\Z")


class Screen:
    """The text on a terminal, as far as `quorate dev` uses its control sequences.

    `lines` are erased and drawn again all the time. `frame` has them as they were when last complete.
    """

    def __init__(self):
        self.lines, self.row, self.column = [""] * ROWS, 0, 0
        self.frame, self.drawn, self.unread = (), False, ""

    def feed(self, text):
        text = self.unread + text
        end = INCOMPLETE.search(text).start()
        self.unread = text[end:]
        for number, control, char in CONTROL.findall(text, 0, end):
            if control == "A":
                if self.drawn:  # the cursor moves up to erase a frame
                    self.frame, self.drawn = tuple(line.rstrip() for line in self.lines), False
                self.row = max(0, self.row - int(number or 1))
            elif control == "B":
                self.row = min(ROWS - 1, self.row + int(number or 1))
            elif control == "K":
                self.lines[self.row] = "" if number == "2" else self.lines[self.row][: self.column]
            elif char == "\r":
                self.column = 0
            elif char == "\n":
                self.line_feed()
            elif char:
                self.put(char)

    def put(self, char):
        if self.column == COLUMNS:
            self.column = 0
            self.line_feed()
        line = self.lines[self.row].ljust(self.column)
        self.lines[self.row] = line[: self.column] + char + line[self.column + 1 :]
        self.column, self.drawn = self.column + 1, True

    def line_feed(self):
        self.row += 1
        if self.row == ROWS:
            self.row = ROWS - 1
            self.lines = self.lines[1:] + [""]


class Dev:
    """`quorate dev` with a pseudo-terminal. The process ends with the `with` block."""

    def __init__(self, command):
        self.master, self.slave = pty.openpty()
        fcntl.ioctl(self.slave, termios.TIOCSWINSZ, struct.pack("HHHH", ROWS, COLUMNS, 0, 0))
        self.mode, self.screen = termios.tcgetattr(self.slave), Screen()
        terminal = dict.fromkeys(("stdin", "stdout", "stderr"), self.slave)
        # Only the foreground job of a terminal may change its mode.
        own = lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        self.process = subprocess.Popen(command, start_new_session=True, preexec_fn=own, **terminal)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        while True:
            try:
                text = os.read(self.master, 4096)
            except OSError:  # closed
                return
            self.screen.feed(text.decode(errors="replace"))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait(TIMEOUT)
        os.close(self.slave)

    def press(self, key):
        os.write(self.master, key.encode())

    def text(self):
        return "\n".join(self.screen.frame)

    def table(self):
        """Role, term and leader of each node."""
        rows = [found.groups() for line in self.screen.frame if (found := ROW.match(line))]
        return {int(node): (role, int(term), leader) for node, role, term, leader, *_ in rows}

    def roles(self):
        return {role for role, *_ in self.table().values()}

    def led(self):
        """The table, once it is complete and has a leader; `None` before."""
        table = self.table()
        roles = [role for role, *_ in table.values()]
        return table if len(table) == NODES and roles.count("leader") == 1 else None


def free_port():
    """The first of three adjacent free ports."""
    for _ in range(1000):
        port = random.randrange(15_000, 32_000)
        if all(refuses(port + node) for node in range(NODES)):
            return port
    raise RuntimeError("no ports are free")


def refuses(port):
    with socket.socket() as client:
        return client.connect_ex((HOST, port)) != 0


def client(port):
    return redis.Redis(HOST, port, socket_timeout=TIMEOUT)


def slot_owners(port, node):
    """The nodes to which `node` sends clients of Redis Cluster."""
    slots = client(port + node - 1).execute_command("CLUSTER SLOTS")
    return [owner[1] - port + 1 for _, _, owner, *_ in slots]


def dev(claims, binary, directory):
    port, data = free_port(), directory / "dev"
    arguments = [binary, "dev", "--port", str(port), "--data", str(data)]
    with Dev(arguments) as cluster:
        with claims.claim(
            "quorate dev shows a table that fits 80 columns, and explains its columns and keys"
        ):
            until("there is a leader", cluster.led, TIMEOUT)
            text = cluster.text()
            for line in ("term     number of the election", "Keys: 1-3 kill or restart that node, q stops"):
                assert line in text, text
        with claims.claim("it shows locks of both kinds with their tokens"):
            holder = client(port)
            holder.set("backup", "me", nx=True, px=600_000)
            session = holder.execute_command("LOCK.OPEN", 1, 600_000)
            tokens = (
                holder.execute_command("FENCE", "backup"),
                holder.execute_command("LOCK.ACQUIRE", session, "job", "VALUE", "ann"),
            )
            for line in (
                f"lock backup: a Redis client, token {tokens[0]},",
                f"lock job: ann, token {tokens[1]},",
            ):
                until(line, lambda: line in cluster.text(), TIMEOUT)
        before = until("there is a leader", cluster.led, TIMEOUT)
        killed = next(node for node, (role, *_) in before.items() if role == "leader")
        others = [node for node in range(1, NODES + 1) if node != killed]
        with claims.claim(
            "a key kills a node: its port closes, the others elect a leader and serve clients"
        ) as note:
            start = time.monotonic()
            cluster.press(str(killed))

            def elected():
                table = cluster.led()
                return table and table[killed][0] == "killed" and table

            after = until("another node leads", elected, TIMEOUT)
            note(f"a new leader after {time.monotonic() - start:.2f} s")
            assert max(after[other][1] for other in others) > before[killed][1], "the term did not rise"
            until("its port is closed", lambda: refuses(port + killed - 1), TIMEOUT)
            for other in others:
                eventually(
                    "the others serve all slots", lambda: equal(slot_owners(port, other), others), TIMEOUT
                )
            assert client(port + others[0] - 1).set("dev", "written")
            equal(client(port + others[1] - 1).get("dev"), b"written")
        with claims.claim("meanwhile quorate status prints only its table, and warns on standard error"):

            def warns():
                command = [binary, "status", "--connect", f"{HOST}:{port + others[0] - 1}"]
                shown = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
                assert "2 of 3 voters run" in shown.stderr and "\n\n" not in shown.stdout, shown

            eventually("it warns", warns, TIMEOUT)
        with claims.claim("the same key restarts the node on the same port, with all writes"):
            until("it runs again", lambda: restart_killed(cluster), TIMEOUT)
            until("its port is open", lambda: not refuses(port + killed - 1), TIMEOUT)
            equal(client(port + killed - 1).get("dev"), b"written")
            until("the node runs", lambda: cluster.led() and "killed" not in cluster.roles(), TIMEOUT)
        with claims.claim("after two nodes are killed, the last one does not lead, although all were idle"):
            time.sleep(IDLE_SECONDS)
            for other in others:
                cluster.press(str(other))
            until("there is no leader", lambda: cluster.roles() & {"killed", "leader"} == {"killed"}, TIMEOUT)
            until("they run again", lambda: restart_killed(cluster), TIMEOUT)
            until("there is a leader", cluster.led, TIMEOUT)
        ends(claims, cluster, "q", lambda: cluster.press("q"))
    for name, stop in (
        ("Ctrl-C", lambda cluster: cluster.press("\x03")),
        ("SIGTERM", lambda cluster: cluster.process.send_signal(signal.SIGTERM)),
    ):
        with Dev(arguments) as cluster:
            until("there is a leader", cluster.led, TIMEOUT)
            ends(claims, cluster, name, lambda: stop(cluster))


def restart_killed(cluster):
    """Presses the keys of killed nodes, and returns true if there are none.

    A key has no effect while its node still stops.
    """
    killed = {node for node, (role, *_) in cluster.table().items() if role == "killed"}
    for node in killed:
        cluster.press(str(node))
    time.sleep(1)
    return not killed


def ends(claims, cluster, name, stop):
    with claims.claim(f"{name} stops quorate dev and restores the terminal"):
        assert termios.tcgetattr(cluster.slave) != cluster.mode, "single keys are not read"
        stop()
        equal(cluster.process.wait(TIMEOUT), 0)
        equal(termios.tcgetattr(cluster.slave), cluster.mode)
