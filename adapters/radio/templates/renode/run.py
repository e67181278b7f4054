#!/usr/bin/env python3
"""Runs the nRF52840 template on emulated boards in Renode, and checks what they do.

A fifth of all frames are lost. The firmware and the drivers of embassy-nrf are unchanged. The radio, the
flash controller, the pins, the watchdog and the UART are models of ours (Models.cs). Needs `renode-cli` from
conda-forge, and `nm` and `size` from binutils.
"""

import argparse
import collections
import concurrent.futures
import itertools
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
TEMPLATE = HERE.parent / "nrf52840"
LEASE_SECONDS = 5
WATCHDOG_SECONDS = 2
# The pauses before a pump starts, and between two valves.
PUMP_HANDOVER_SECONDS = 2 * WATCHDOG_SECONDS + 0.5
VALVE_HANDOVER_SECONDS = 7.8
PROBATION_SECONDS = 0
# The request timeout of `quorate-radio`, and the pause that Models.cs adds to each break between two taps.
REQUEST_TIMEOUT_SECONDS = 5
SHORTEST_BREAK_SECONDS = 0.2
RUNS = ["flash", "valves", "register", "failures", "gateway", "3", "7", "update-3", "update-7"]
CUSTOMER = 0x10001080
UNUSED_FLASH = 0xBFFF0
# Bytes of whole images, and of RAM with the stack. They are promises: make an image smaller, and never
# raise them.
FLASH_LIMITS = {
    ("valves", False): 72_000,
    ("valves", True): 77_000,
    ("valves2", False): 72_000,
    ("register", False): 36_000,
}
RAM_LIMIT = 16_000

Event = collections.namedtuple("Event", "seconds board what")


class Script:
    """Commands for Renode, and the virtual time that they have taken."""

    def __init__(self, image, boards, bridge=None):
        """A bridge is one more board, with that image and without an ID."""
        self.images, self.now = {}, 0.0
        self.symbols = symbols(image)
        self.lines = [f"include @{HERE}/Models.cs", "logLevel 3", "emulation SetSeed 1"]
        self.lines += ['emulation CreateIEEE802_15_4Medium "wireless"', 'emulation SetGlobalQuantum "0.0002"']
        for board in range(1, boards + 1 + bool(bridge)):
            self.lines += [f'mach create "{board}"', f"machine LoadPlatformDescription @{HERE}/chip.repl"]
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

    def run(self, renode):
        with tempfile.TemporaryDirectory() as folder:
            script, trace = pathlib.Path(folder, "run.resc"), pathlib.Path(folder, "trace")
            script.write_text("\n".join(self.lines) + "\n")
            env = dict(os.environ, TRACE=str(trace), CONDA_PREFIX=renode, XDG_CONFIG_HOME=folder)
            env.update(
                DOTNET_ROOT=f"{renode}/lib/dotnet",
                LD_LIBRARY_PATH=f"{renode}/lib",
                DOTNET_CLI_TELEMETRY_OPTOUT="1",
            )
            command = [
                f"{renode}/bin/renode",
                "--disable-gui",
                "--console",
                "--plain",
                "-e",
                f"include @{script}",
                "-e",
                "quit",
            ]
            done = subprocess.run(
                command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=3600
            )
            if done.returncode or "error" in done.stdout.lower() or not trace.exists():
                sys.exit(f"Renode failed:\n{done.stdout[-3000:]}{done.stderr[-1000:]}")
            return list(self.decode(trace.read_text()))

    def decode(self, trace):
        formats, pending = {}, {}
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
    frame, decoded = list(frame), []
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


def times(events, board, prefix, since=0):
    own = [event for event in events if event.board == board and event.seconds >= since]
    return [event.seconds for event in own if event.what.startswith(prefix)]


def overlaps(events):
    """How often an LED was lit beside another."""
    lit, count = set(), 0
    for event in events:
        if event.what == "lit":
            count += bool(lit)
            lit.add(event.board)
        elif event.what == "dark":
            lit.discard(event.board)
    return count


def failed_boards(events):
    return {event.board for event in events if event.what.startswith(("halted", "watchdog", "error"))}


def pump(image, boards, renode, claim):
    # The lease of a failed holder has to expire first.
    recovery = LEASE_SECONDS + PUMP_HANDOVER_SECONDS + 2 + boards
    script, last = Script(image, boards), boards
    spans = {"the boards start": script.wait(PUMP_HANDOVER_SECONDS + 3 + boards / 2)}
    script.on(1, "records CutAtWord 20")
    script.on(2, "records CutAtWord 45")
    spans["power cuts during writes"] = script.wait(recovery)
    for board in range(1, boards + 1):
        script.on(board, "machine Reset")
    spans["a reset of all boards"] = script.wait(recovery)
    script.on(last, "records Erase 0 0x40000", "machine Reset")
    erased = script.wait(1)
    script.identify(last, last + 1, boards, replaces=last)
    script.on(last, "records Erase 0 0x40000", "machine Reset")
    joining = script.wait(2 * boards)
    # The others are a majority only with the replacement.
    for board in range(1, boards // 2 + 1):
        script.on(board, "machine Reset", "cpu IsHalted true")
    script.wait(0.5)
    spans["a minority fails"] = script.wait(recovery)

    events = script.run(renode)
    grants = [(event, int(event.what.split()[-1])) for event in events if event.what.startswith("pumping")]
    for name, (start, end) in spans.items():
        count = sum(start < event.seconds <= end for event, _ in grants)
        claim(count > 0, f"{boards} boards: {count} grants after {name}")
    votes = [event.seconds - joining[0] for event in events if event.what == "this board votes"]
    claim(
        votes and votes[0] < 2 * boards,
        f"the replacement votes after {min(votes, default=float('inf')):.1f} s",
    )
    claim(overlaps(events) == 0, "no two pumps run at once")
    runs = [event.what for event in events if event.what.startswith("runs: Ok")]
    claim(0 < len(runs) == len(set(runs)), f"the state beside the lock counts {len(runs)} runs")
    claim(all(one[1] < next[1] for one, next in zip(grants, grants[1:])), "tokens rise")
    leaders = {tuple(event.what.split()[1::4]) for event in events if " leads in term " in event.what}
    claim(
        len(leaders) == len({term for _, term in leaders}) > 1, f"each of {len(leaders)} terms has one leader"
    )
    claim(sum(event.what == "cut" for event in events) == 2, "two writes were torn")
    problems = [event for event in events if event.what.startswith(("stopped", "error"))]
    is_erased = [(event.board, event.what) for event in problems if erased[0] < event.seconds <= erased[1]]
    claim(
        len(problems) == 1 and is_erased == [(last, "stopped: DataLost")] and failed_boards(events) == {last},
        "the erased board stops, and no other does",
    )
    if boards == 3:
        differences = [
            pair for pair in itertools.zip_longest(events, script.run(renode)) if pair[0] != pair[1]
        ]
        claim(
            not differences,
            f"a second run repeats all {len(events)} events"
            + "".join(f": {pair}" for pair in differences[:1]),
        )
    return events


def sizes(image):
    """Flash and static RAM."""
    line = subprocess.run(["size", image], capture_output=True, text=True, check=True).stdout.splitlines()[1]
    text, data, bss = map(int, line.split()[:3])
    return text + data, data + bss


def deepest_stack(events):
    return max(int(event.what.split()[1]) for event in events if event.what.startswith("stack"))


def valves(image, renode, claim):
    script, everyone = Script(image, 3), (1, 2, 3)
    for board in everyone:
        script.on(board, "pins IsTapped true", "pins LongestBreakMillis 100", "pins IsScripted true")
    script.wait(1.5)
    # Among rapid taps, no valve stays chosen for a whole handover. So one board begins alone.
    script.on(2, "pins Press")
    script.wait(0.5)
    for board in everyone:
        script.on(board, "pins IsScripted false", "pins Press")
    # The stack has to cover a snapshot that is written, restored, sent and installed.
    script.on(3, "machine Reset", "cpu IsHalted true")
    away = script.wait(5)
    script.on(3, "cpu IsHalted false")
    script.on(1, "machine Reset")
    script.wait(3)
    for board in everyone:
        script.on(board, "probe ReportStack")
    events = script.run(renode)
    served = [event for event in events if event.what.startswith("command: Ok")]
    missed = sum(away[0] < event.seconds <= away[1] for event in served)
    is_back = any(event.board == 3 and event.seconds > away[1] for event in served)
    claim(missed > 16 and is_back, f"a board misses {missed} commands, and takes part again")
    claim(any(event.what == "lit" for event in events), "a valve opens")
    claim(overlaps(events) == 0, "no two valves are open at once")
    claim(not failed_boards(events), "no board fails")
    ram, stack = sizes(image)[1], deepest_stack(events)
    claim(ram + stack <= RAM_LIMIT, f"valves: {ram} bytes of RAM and {stack} of stack, of {RAM_LIMIT}")
    claim(
        not any("alloc" in name and name.startswith("__rust") for name in script.symbols),
        "no allocator is linked",
    )
    return events


def register(image, renode, claim):
    script = Script(image, 3)
    for board in (1, 2, 3):
        script.on(board, "pins IsTapped true")
    spans = {"the boards start": script.wait(4)}
    script.on(1, "records CutAtWord 20")
    for board in (1, 2, 3):
        script.on(board, "machine Reset")
    spans["a reset of all boards, and a torn write"] = script.wait(3)
    script.on(3, "records Erase 0 0x40000", "machine Reset")
    spans["a board is erased"] = script.wait(3)
    script.on(1, "probe ReportStack")

    events = script.run(renode)
    counts = [(event, int(event.what.split()[1])) for event in events if event.what.startswith("presses")]
    earlier = [0]
    for name, (start, end) in spans.items():
        new = [count for event, count in counts if start < event.seconds <= end]
        claim(
            new and min(new) > max(earlier) and len(set(new)) == len(new),
            f"{len(new)} new counts after {name}",
        )
        earlier += new
    claim(sum(event.what == "cut" for event in events) == 1, "a write was torn")
    problems = [(event.board, event.what) for event in events if event.what.startswith(("stopped", "error"))]
    claim(
        set(problems) == {(3, "stopped: DataLost")} and failed_boards(events) == {3},
        "the erased board stops, and no other does",
    )
    claim(times(events, 3, "watchdog") and len(problems) == 2, "it is reset, and stops again")
    return events


def failures(image, renode, claim):
    script = Script(image, 3)
    for board in (1, 2, 3):
        script.on(board, "pins IsTapped true", "pins IsScripted true")

    def press(board, seconds):
        script.on(board, "pins Press")
        return script.wait(seconds)[0]

    script.wait(1.5)
    press(1, 1)
    script.hang(1)
    hang, _ = script.wait(WATCHDOG_SECONDS + 1.5)
    closing = press(1, 0.5)
    press(2, VALVE_HANDOVER_SECONDS + 0.5)
    script.on(2, "radio IsBroken true")
    panic, _ = script.wait(3 * WATCHDOG_SECONDS + 2 + 3)
    script.on(2, "radio IsBroken false")
    script.wait(3)
    repaired = press(2, 1)

    events = script.run(renode)

    def delay(board, prefix, since):
        return min(times(events, board, prefix, since), default=float("inf")) - since

    reset = delay(1, "watchdog", hang)
    claim(reset <= WATCHDOG_SECONDS + 0.001, f"a board that hangs is reset after {reset:.2f} s")
    claim(abs(delay(1, "dark", hang) - reset) < 0.001, "the reset closes its valve")
    back = delay(1, "lit", hang + reset)
    claim(back < 1.5 and times(events, 1, "command: Ok", closing), f"it rejoins after {back:.2f} s")

    pause = delay(2, "lit", closing) - delay(1, "dark", closing)
    claim(abs(pause - VALVE_HANDOVER_SECONDS) < 0.5, f"the next valve opens after {pause:.1f} s")
    claim(overlaps(events) == 0, "no two valves are open at once")

    # The probe reads the log every 20 ms.
    logged = delay(2, "halted", panic) - delay(2, "dark", panic)
    claim(0 <= logged < 0.021, "a panic closes the valve at once, and then logs")
    pauses = [round(delay(2, "erase", reset), 0) for reset in times(events, 2, "watchdog")]
    claim(pauses == [0, 2, 4], f"a board that keeps failing erases flash {pauses} s after its resets")
    claim(times(events, 2, "command: Ok", repaired), "it rejoins when the fault is gone")
    claim(len(times(events, 1, "watchdog")) == 1 and 3 not in failed_boards(events), "nothing else fails")
    return events


def gateway(image, bridge, example, renode, claim):
    """The example runs in real time, so this run does not repeat exactly."""
    script = Script(image, 3, bridge)
    for board in (1, 2, 3):
        script.on(board, "pins IsScripted true")
    script.wait(2)

    with tempfile.TemporaryDirectory() as folder, concurrent.futures.ThreadPoolExecutor() as threads:
        port = pathlib.Path(folder, "bridge")
        script.on(4, f'emulation CreateUartPtyTerminal "line" "{port}"', "connector Connect sysbus.uart line")
        # Virtual time must not run ahead of the example.
        script.lines.append("emulation SetGlobalAdvanceImmediately false")
        script.wait(5)

        emulation = threads.submit(script.run, renode)
        while not port.exists() and not emulation.done():
            concurrent.futures.wait([emulation], timeout=0.1)

        def open_valve(board):
            command = [example, HERE / "public.site", port, str(board)]
            done = subprocess.run(command, capture_output=True, text=True, timeout=120)
            return (done.stdout + done.stderr).splitlines()

        opened, closed = open_valve(2), open_valve(0)
        events = emulation.result()

    lit = [event for event in events if event.what == "lit"]
    claim([event.board for event in lit] == [2], "a process opens valve 2 through the bridge, and no other")
    claim(lit and times(events, 2, "dark", lit[0].seconds), "a second process closes it")
    for lines, state in ((opened, "open: Some(2)"), (closed, "open: None")):
        text = "".join(lines)
        counts = [text.count(part) for part in (state, "is_voter: true", "is_leader: true")]
        claim(counts == [1, 3, 1], f"a process reads the state and three voters: {lines[:1]}")
    claim(not failed_boards(events), "no board fails")
    return events


def update(old, new, boards, renode, claim):
    script, everyone = Script(old, boards), range(1, boards + 1)
    break_millis = 200 * boards
    for board in everyone:
        script.on(board, "pins IsTapped true", f"pins LongestBreakMillis {break_millis}")

    # After a restart, three boards serve within 3 s. Seven have needed more: a board that has restarted is
    # admitted by one peer after the other, and each lost claim waits for the next message of Raft. No
    # constant limits that. But the command of the first tap has to succeed before it times out.
    first_tap = SHORTEST_BREAK_SECONDS + break_millis / 1000
    recovery = 3 if boards == 3 else round(first_tap + REQUEST_TIMEOUT_SECONDS, 1)

    def install(image, some, seconds):
        for board in some:
            script.wait(0.4)
            script.install(board, image)
        return script.wait(seconds)

    script.wait(1 + boards / 3)
    # Board 1 tries to finish the upgrade after each of its starts.
    spans = {"all but one are updated": install(new, reversed(everyone[:-1]), PROBATION_SECONDS + 4)}
    spans["all have gone back"] = install(old, everyone[:-1], recovery)
    spans["all are updated"] = install(new, reversed(everyone), PROBATION_SECONDS + 6)
    late = install(old, [boards], 0.6)
    spans["the last board has the new image again"] = install(new, [boards], recovery)

    events = script.run(renode)
    for name, (start, end) in spans.items():
        served = [
            event.board
            for event in events
            if start < event.seconds <= end and event.what.startswith("command: Ok")
        ]
        claim(
            set(served) == set(everyone),
            f"{boards} boards: {len(served)} commands of {len(set(served))} boards after {name}",
        )
    answers = [event.what.split()[1] for event in events if event.what.startswith("upgrade")]
    claim(answers == ["Err(Outdated)", "Ok(())"], f"the upgrade is refused, and then finished: {answers}")
    counts = [event for event in events if event.what.endswith(" openings") and event.what != "0 openings"]
    claim(counts and counts[0].seconds > spans["all are updated"][0], "the new field changes only after that")
    claim(
        {event.board for event in counts if event.seconds > late[1]} == set(everyone),
        "all boards have it in the end",
    )
    problems = [
        (event.board, event.what, event.seconds > late[0])
        for event in events
        if event.what.startswith(("stopped", "error"))
    ]
    claim(
        problems == [(boards, "stopped: Outdated", True)] and failed_boards(events) == {boards},
        "a board that goes back too late stops, and no other does",
    )
    return events


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("renode", help="the conda environment with renode-cli")
    parser.add_argument(
        "--only",
        choices=RUNS,
        help="one run; `flash` needs no Renode, and a number alone is the pump on so many boards",
    )
    parser.add_argument("-v", "--verbose", action="store_true", help="prints each event")
    options = parser.parse_args()
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", HERE / "target")).resolve()
    env = dict(
        os.environ,
        CARGO_TARGET_DIR=str(target),
        PUMP_LEASE_SECONDS=str(LEASE_SECONDS),
        PROBATION_SECONDS=str(PROBATION_SECONDS),
    )
    # Runs repeat only with the same site.
    env["QUORATE_SITE"] = str(HERE / "public.site")
    images, renode, results = (
        target / "thumbv7em-none-eabihf" / "release",
        os.path.abspath(options.renode),
        [],
    )

    def build(program, voters=3, has_key=False):
        command = ["cargo", "build", "--release", "--locked", "--quiet", "--bin", program] + (
            [] if has_key else ["--no-default-features"]
        )
        subprocess.run(command, cwd=TEMPLATE, env=dict(env, VOTERS=str(voters)), check=True)
        return images / program

    def flash_with(*flags):
        command = ["cargo", "rustc", "--release", "--locked", "--quiet", "--example", "costs", "--", *flags]
        subprocess.run(command, cwd=TEMPLATE, env=env, check=True)
        return sizes(images / "examples" / "costs")[0]

    def build_example():
        command = ["cargo", "build", "--locked", "--quiet", "-p", "quorate-gateway", "--example", "valve"]
        subprocess.run(command, cwd=HERE, env=env, check=True)
        return target / "debug" / "examples" / "valve"

    def claim(holds, text):
        results.append(bool(holds))
        print(f"{'ok' if holds else 'FAILED':8}{text}", flush=True)

    for name in [options.only] if options.only else RUNS:
        print(f"running {name} ...", file=sys.stderr, flush=True)
        if name == "flash":
            events = []
            for (program, has_key), limit in FLASH_LIMITS.items():
                flash = sizes(build(program, has_key=has_key))[0]
                claim(
                    flash <= limit, f"{program}{' with auth' * has_key}: {flash} bytes of flash, of {limit}"
                )
            plain = flash_with()
            for what, flag in {"a lock beside the state": "lock", "CHANGES": "changes"}.items():
                print(f"{'':8}{what} adds {flash_with('--cfg', flag) - plain} bytes to {plain}, with auth")
        elif name == "failures":
            events = failures(build("valves"), renode, claim)
        elif name == "gateway":
            voter, bridge = build("valves", has_key=True), build("bridge", has_key=True)
            events = gateway(voter, bridge, build_example(), renode, claim)
        elif name.startswith("update"):
            boards = int(name[-1])
            events = update(build("valves", boards), build("valves2", boards), boards, renode, claim)
        elif name == "register":
            events = register(build("register"), renode, claim)
        else:
            events = (
                valves(build("valves"), renode, claim)
                if name == "valves"
                else pump(build("pump", has_key=True), int(name), renode, claim)
            )
        for event in events if options.verbose else []:
            print(f"{event.seconds:8.3f} s  board {event.board}: {event.what}")
    print(f"{sum(results)} passed, {len(results) - sum(results)} failed")
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
