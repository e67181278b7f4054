"""Emulated nRF52840 boards in Renode.

The firmware and the drivers of embassy-nrf are unchanged. The radio, the flash controller, the pins, the
watchdog and the UART are models of ours (Models.cs).
"""

import collections
import json
import re
import struct
import subprocess

from cluster import ROOT

MODELS = ROOT / "adapters/radio/templates/renode"
NVMC_MODE = 0x4001E504
NVMC_ERASE_UICR = 0x4001E514
READ_MODE, WRITE_MODE, ERASE_MODE = range(3)
SLOW_CLOCK_START = 0x40000008
WDT_START = 0x40010000
WDT_TICKS = 0x40010504
WDT_REQUESTS = 0x40010508
WDT_CONFIG = 0x4001050C
UNUSED_FLASH = 0xBFFF0
TWO_NOPS = 0xBF00BF00
WFI_LOOP = 0xE7FDBF30

Event = collections.namedtuple("Event", "seconds board what")


class Script:
    """Commands for Renode, and the virtual time that they have taken."""

    def __init__(self, cluster, site_tool, loss_percent, image, boards, bridge=None):
        """A bridge is one more board, with that image and without an ID."""
        self.cluster = cluster
        self.site_tool = site_tool
        self.images = {}
        self.now = 0.0
        self.lines = [f"include @{MODELS}/Models.cs", "logLevel 3", "emulation SetSeed 1"]
        self.lines += ['emulation CreateIEEE802_15_4Medium "wireless"', 'emulation SetGlobalQuantum "0.0002"']
        for board in range(1, boards + 1 + bool(bridge)):
            self.lines += [f'mach create "{board}"', f"machine LoadPlatformDescription @{MODELS}/chip.repl"]
            self.on(board, "connector Connect sysbus.radio wireless", f"radio LossPercent {loss_percent}")
            self.on(board, "probe Paint", "watchdog WatchSoftResets sysbus.nvic")
            self.on(board, f"pins LongestBreakMillis {30 * boards**3}")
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

    def add_bootloader(self, board, seconds, requests=0b1, runs_in_sleep=True):
        """From now on, the slow clock and the watchdog run before the image, as with embassy-boot."""
        settings = [(WDT_TICKS, seconds * 32_768), (WDT_REQUESTS, requests), (WDT_CONFIG, int(runs_in_sleep))]
        commands = writes((SLOW_CLOCK_START, 1), *settings, (WDT_START, 1))
        self.on(board, "macro reset", '"""', "cpu VectorTableOffset 0", *commands, '"""', "machine Reset")

    def hang(self, board):
        """Sends the processor into the loop `wfi; b`. Its interrupts are still served."""
        # The processor may be within an IT block, which can skip up to four instructions.
        code = [TWO_NOPS, TWO_NOPS, WFI_LOOP]
        words = [(UNUSED_FLASH + 4 * index, word) for index, word in enumerate(code)]
        self.on(board, *writes(*words), f"cpu PC {UNUSED_FLASH + 1}")

    def identify(self, board, id, founders, replaces=None):
        """Downloads the output of `quorate-site id` as probe-rs does, which erases the whole UICR first."""
        numbers = [str(number) for number in (id, founders, replaces) if number is not None]
        words = hex_words(subprocess.check_output([self.site_tool, "id", *numbers], text=True))
        erase = [(NVMC_MODE, ERASE_MODE), (NVMC_ERASE_UICR, 1)]
        self.on(board, *writes(*erase, (NVMC_MODE, WRITE_MODE), *words, (NVMC_MODE, READ_MODE)))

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
        command = [renode / "bin/renode", "--disable-gui", "--console", "--plain", "-e", f"include @{script}"]
        self.process = self.cluster.spawn(*command, environment=environment)

        # Renode reads this after the script, even a failed one. The pipe has to stay open: at the end of its
        # input, the console spins and allocates without a limit.
        self.process.stdin.write(b"quit\n")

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


def writes(*words):
    """The commands that write pairs of an address and a word."""
    return [f"sysbus WriteDoubleWord {address:#x} {word:#x}" for address, word in words]


def hex_words(text):
    """The addresses and the words of a file in Intel HEX."""
    base = 0
    for line in text.splitlines():
        record = bytes.fromhex(line.removeprefix(":"))
        length, offset, kind = struct.unpack_from(">BHB", record)
        data = record[4:-1]
        assert (len(data), sum(record) % 256) == (length, 0)

        if kind == 4:
            base = int.from_bytes(data, "big") << 16
        elif kind == 0:
            for at, [word] in enumerate(struct.iter_unpack("<I", data)):
                yield base + offset + 4 * at, word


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
    """Formats as much of defmt as the template uses: numbers, booleans, enums and handwritten formats."""
    rest = bytearray(frame + bytes(16))

    def take(count):
        value = int.from_bytes(rest[:count], "little")
        del rest[:count]
        return value

    def argument(kind):
        if kind[1] == "=istr":
            return formats[take(2)]
        if kind[1] == "=__internal_FormatSequence":
            return "".join(value(tag) for tag in iter(lambda: take(2), 0))
        return str(take({"=u64": 8, "=bool": 1}[kind[1]])) if kind[1] in ("=u64", "=bool") else value(take(2))

    def value(tag):
        variants = formats.get(tag, "?").split("|")
        variant = variants[take(1) % len(variants) if len(variants) > 1 else 0]
        return re.sub(r"{(=u64|=bool|=istr|=__internal_FormatSequence|=\?|)}", argument, variant)

    return value(take(2))
