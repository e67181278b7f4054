"""Emulated nRF52840 boards in Renode.

A fifth of all frames are lost. The firmware and the drivers of embassy-nrf are unchanged. The radio, the
flash controller, the pins, the watchdog and the UART are models of ours (Models.cs).
"""

import collections
import json
import re
import subprocess

from cluster import ROOT

MODELS = ROOT / "adapters/radio/templates/renode"
CUSTOMER = 0x10001080
UNUSED_FLASH = 0xBFFF0

Event = collections.namedtuple("Event", "seconds board what")


class Script:
    """Commands for Renode, and the virtual time that they have taken."""

    def __init__(self, cluster, image, boards, bridge=None):
        """A bridge is one more board, with that image and without an ID."""
        self.cluster = cluster
        self.images = {}
        self.now = 0.0
        self.lines = [f"include @{MODELS}/Models.cs", "logLevel 3", "emulation SetSeed 1"]
        self.lines += ['emulation CreateIEEE802_15_4Medium "wireless"', 'emulation SetGlobalQuantum "0.0002"']
        for board in range(1, boards + 1 + bool(bridge)):
            self.lines += [f'mach create "{board}"', f"machine LoadPlatformDescription @{MODELS}/chip.repl"]
            self.on(board, "connector Connect sysbus.radio wireless", "radio LossPercent 20", "probe Paint")
            self.on(board, f"pins LongestBreakMillis {30 * boards**3}")
            # The pins for reset and NFC in UICR, which embassy-nrf would set.
            self.on(
                board,
                *(f"sysbus WriteDoubleWord {at} 18" for at in (0x10001200, 0x10001204)),
                "sysbus WriteDoubleWord 0x1000120C 1",
            )
            if board <= boards:
                self.identify(board, board, boards)
            self.install(board, image if board <= boards else bridge)
        self.lines += [
            "emulation SetGlobalSerialExecution true",
            "emulation SetGlobalAdvanceImmediately true",
        ]

    def on(self, board, *commands):
        self.lines += [f'mach set "{board}"', *commands]

    def install(self, board, image):
        """Restarts a board with an image, as its bootloader would. The records stay."""
        self.images[image.name] = symbols(image)
        self.on(
            board,
            f"probe ControlBlock {self.images[image.name]['_SEGGER_RTT']}",
            f'probe Trace "image {image.name}"',
        )
        self.on(board, f'macro reset "sysbus LoadELF @{image}"', "machine Reset")
        # Later resets keep the RAM, which loading an image would clear.
        self.on(board, 'macro reset "cpu VectorTableOffset 0"')

    def hang(self, board):
        """Sends the processor into the loop `wfi; b`. Its interrupts are still served."""
        self.on(board, f"sysbus WriteDoubleWord {UNUSED_FLASH} 0xE7FDBF30", f"cpu PC {UNUSED_FLASH + 1}")

    def identify(self, board, id, founders, replaces=0xFFFFFFFF):
        self.on(
            board,
            *(
                f"sysbus WriteDoubleWord {CUSTOMER + 4 * at} {word}"
                for at, word in enumerate((id, founders, replaces))
            ),
        )

    def wait(self, seconds):
        """Returns the span that passes."""
        self.lines.append(f'emulation RunFor "{seconds}"')
        self.now += seconds
        return self.now - seconds, self.now

    def start(self):
        """Needs `renode-cli` of conda-forge in target/ci/renode-cli."""
        renode = self.cluster.programs.parent / "ci/renode-cli"
        script = self.cluster.directory / "run.resc"
        script.write_text("\n".join(self.lines) + "\n")
        self.trace = self.cluster.directory / "trace"
        self.trace.unlink(missing_ok=True)

        environment = {
            "TRACE": self.trace,
            "CONDA_PREFIX": renode,
            "XDG_CONFIG_HOME": self.cluster.directory,
            "DOTNET_ROOT": renode / "lib/dotnet",
            "LD_LIBRARY_PATH": renode / "lib",
            "DOTNET_CLI_TELEMETRY_OPTOUT": "1",
        }
        command = [renode / "bin/renode", "--disable-gui", "--console", "--plain"]
        command += ["-e", f"include @{script}", "-e", "quit"]
        self.process = self.cluster.spawn(*command, environment=environment, stdin=subprocess.DEVNULL)

    def events(self):
        """Waits for the end of the emulation. pytest shows the printed events after a failure."""
        assert self.process.wait(timeout=None) == 0
        assert "error" not in self.process.output().lower()
        events = list(self.decode(self.trace.read_text()))
        for event in events:
            print(f"{event.seconds:8.3f} s  board {event.board}: {event.what}")
        return events

    def run(self):
        self.start()
        return self.events()

    def decode(self, trace):
        formats = {}
        pending = {}
        for micros, board, what in (line.split(" ", 2) for line in trace.splitlines()):
            texts = [what]
            if what.startswith("image "):
                names = self.images[what[6:]].items()
                formats[board] = {
                    at: json.loads(name)["data"] for name, at in names if name.startswith('{"package"')
                }
                pending[board] = b""
            elif what.startswith("log "):
                *frames, pending[board] = (pending[board] + bytes.fromhex(what[4:])).split(b"\0")
                texts = [message(unstuff(frame), formats[board]) for frame in frames if frame]
            yield from (Event(int(micros) / 1e6, int(board), text) for text in texts)


def symbols(image):
    lines = subprocess.run(["nm", image], capture_output=True, text=True, check=True).stdout.splitlines()
    return {line[11:]: int(line[:8], 16) for line in lines if line[0] != " "}


def unstuff(frame):
    """Decodes the rzCOBS of defmt, which is read from its end."""
    frame = list(frame)
    decoded = []
    while frame:
        code = frame.pop()
        if code < 0x80:
            decoded += [0 if code >> bit & 1 or not frame else frame.pop() for bit in range(6, -1, -1)]
        else:
            decoded += [0] * (code < 0xFF) + [frame.pop() for _ in range(min(len(frame), (code & 0x7F) + 7))]
    return bytes(reversed(decoded))


def message(frame, formats):
    """Formats as much of defmt as the template uses: numbers, booleans and enums."""
    rest = bytearray(frame + bytes(16))

    def take(count):
        value = int.from_bytes(rest[:count], "little")
        del rest[:count]
        return value

    def argument(kind):
        return str(take({"=u64": 8, "=bool": 1}[kind[1]])) if kind[1] in ("=u64", "=bool") else value()

    def value():
        variants = formats.get(take(2), "?").split("|")
        return re.sub(
            r"{(=u64|=bool|=\?|)}", argument, variants[take(1) % len(variants) if len(variants) > 1 else 0]
        )

    return value()
