"""`quorate dev` and a shell on a pseudo-terminal."""

import contextlib
import os
import pty
import re
import termios
import threading

import pyte

from cluster import until

ROWS = 32
COLUMNS = 80
# Node, role, term, leader, commit, applied, address.
TABLE_ROW = re.compile(r"^ +(\d+)  ([a-z-]+) +(\d+) +[\d-]+ +…?\d+ +…?\d+  [\d.:]+ *$", re.M)


class Screen(pyte.Screen):
    """The program erases and draws its lines all the time. `frame` is the last complete picture."""

    frame = ""
    has_drawn = False

    def draw(self, text):
        self.has_drawn = True
        super().draw(text)

    def cursor_up(self, count=None):
        if self.has_drawn:
            self.frame = "\n".join(self.display)
        self.has_drawn = False
        super().cursor_up(count)


class Dev:
    """Starts the program, and waits until it shows a leader."""

    def __init__(self, cluster, *options):
        self.master, self.slave = pty.openpty()
        cluster.callback(os.close, self.slave)
        termios.tcsetwinsize(self.slave, (ROWS, COLUMNS))
        self.first_mode = self.mode()
        self.screen = Screen(COLUMNS, ROWS)

        # Only the foreground job of a terminal may change its mode.
        command = ["setsid", "--ctty", cluster.program("quorate"), "dev", *options]
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.slave)
        self.process = cluster.spawn(*command, process_group=None, **streams)
        threading.Thread(target=self.read, daemon=True).start()
        until(lambda: self.nodes("leader"))

    def read(self):
        stream = pyte.ByteStream(self.screen)
        with contextlib.suppress(OSError), open(self.master, "rb", buffering=0) as terminal:
            while received := terminal.read(4096):
                stream.feed(received)

    def mode(self):
        return termios.tcgetattr(self.slave)

    def press(self, key):
        os.write(self.master, str(key).encode())

    def nodes(self, role):
        """The term of each node that is shown in this role."""
        rows = TABLE_ROW.findall(self.screen.frame)
        return {int(node): int(term) for node, shown, term in rows if shown == role}


class Shell:
    """An interactive bash, in which `$lock` stands for `quorate lock` with these options."""

    def __init__(self, cluster, *options):
        self.master, slave = pty.openpty()
        cluster.callback(os.close, slave)
        # Closing the terminal ends the shell and its jobs.
        cluster.callback(os.close, self.master)
        os.set_blocking(self.master, False)
        self.unread = ""

        lock = " ".join([str(cluster.program("quorate")), "lock", *options])
        command = ["env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "--noediting", "-ib"]
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), slave)
        environment = {"lock": lock, "PS1": "prompt>", "HISTFILE": ""}
        cluster.spawn(*command, process_group=None, environment=environment, **streams)
        self.expect("prompt>")
        self.type("stty -echo\n")
        self.expect("prompt>")

    def type(self, keys):
        os.write(self.master, keys.encode())

    def expect(self, pattern):
        """Waits for output that matches, and consumes the output up to the end of the match."""

        def search():
            with contextlib.suppress(BlockingIOError):
                self.unread += os.read(self.master, 4096).decode()
            assert (match := re.search(pattern, self.unread)), self.unread
            return match

        match = until(search, ignore=AssertionError)
        self.unread = self.unread[match.end() :]
        return match
