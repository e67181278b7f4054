"""The programs of the nRF52840 template: their sizes, and their behaviour on emulated boards."""

import functools
import math
import re
import shutil
import subprocess

import pytest

from boards.renode import MODELS, Script, symbols
from cluster import ROOT, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(2 * 3600), pytest.mark.xdist_group("firmware")]

TEMPLATE = MODELS.parent / "nrf52840"
IMAGES = "thumbv7em-none-eabihf/release"
LEASE_SECONDS = 5
WATCHDOG_SECONDS = 2
# The pauses before a pump starts, and between two valves.
PUMP_HANDOVER_SECONDS = 4.7
VALVE_HANDOVER_SECONDS = 7.8
PROBATION_SECONDS = 0
# The request timeout of `quorate-radio`, and the pause that Models.cs adds to each break between two taps.
REQUEST_TIMEOUT_SECONDS = 5
SHORTEST_BREAK_SECONDS = 0.2
# The only limit of flash: the image of the tutorial and a store have to fit into a chip with 128 KiB.
CHIP_FLASH = 128 * 1024
STORE_FLASH = 32 * 1024
# Bytes of RAM with the stack. This is a promise: use less, and never raise it.
RAM_LIMIT = 16_000


@pytest.fixture
def cargo(cluster, programs):
    """Runs cargo, and returns its target directory."""

    def run(words, voters=3, cwd=TEMPLATE):
        environment = {
            "CARGO_TARGET_DIR": programs.parent / "boards",
            "PUMP_LEASE_SECONDS": str(LEASE_SECONDS),
            "PROBATION_SECONDS": str(PROBATION_SECONDS),
            "VOTERS": str(voters),
            # Runs repeat only with the same site.
            "QUORATE_SITE": MODELS / "public.site",
        }
        cluster.run("cargo", "--locked", *words.split(), cwd=cwd, environment=environment, timeout=None)
        return environment["CARGO_TARGET_DIR"]

    return run


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    """The images that were built so far. Cargo would link them again, because of the site's build script."""
    return tmp_path_factory.mktemp("images")


@pytest.fixture
def build(cargo, images):
    def image(program, voters=3, has_key=True):
        copy = images / f"{program}-{voters}-{has_key}"
        if not copy.exists():
            features = "" if has_key else "--no-default-features --features insecure"
            shutil.copy(cargo(f"build --release --bin {program} {features}", voters) / IMAGES / program, copy)
        return copy

    return image


@pytest.fixture(params=[0, 20], ids=["no_loss", "loss"])
def emulate(request, cluster, cargo):
    """Makes a `Script`. Each scenario also runs without loss, which can hide a frame that always fails."""
    site_tool = cargo("build -p quorate-site", cwd=MODELS) / "debug/quorate-site"
    return functools.partial(Script, cluster, site_tool, request.param)


def sizes(image):
    """Flash and static RAM."""
    text, data, bss = map(int, subprocess.check_output(["size", image]).splitlines()[1].split()[:3])
    return text + data, data + bss


def select(events, prefix, span=(-math.inf, math.inf)):
    return [event for event in events if event.what.startswith(prefix) and span[0] < event.seconds <= span[1]]


def times(events, board, prefix, since=0):
    return [
        event.seconds for event in select(events, prefix) if event.board == board and event.seconds >= since
    ]


def overlaps(events):
    """How often an LED was lit beside another."""
    lit = set()
    count = 0
    for event in events:
        if event.what == "lit":
            count += bool(lit)
            lit.add(event.board)
        elif event.what == "dark":
            lit.discard(event.board)
    return count


def failed_boards(events):
    return {event.board for event in events if event.what.startswith(("halted", "watchdog", "error"))}


def test_tutorial_and_a_store_fit_the_flash_of_a_chip(cluster, cargo, record_property):
    page = (ROOT / "docs/boards/tutorial.md").read_text()
    files = dict(re.findall(r"<!-- saved as (\S+) -->\n```\w+\n(.*?)```", page, re.S))
    [copy_template] = re.findall(r"```sh\n(cp -r .*?)```", page, re.S)
    tank, firmware = cluster.directory / "tank", cluster.directory / "firmware"

    (cluster.directory / "quorate").symlink_to(ROOT)
    (tank / "src").mkdir(parents=True)
    for name in ("Cargo.toml", "src/lib.rs"):
        (tank / name).write_text(files[name])
    # The checks install the libraries of the chip themselves, also where rustup cannot get them.
    copy_template = re.sub(r"(?m)^rustup .*\n", "", copy_template)
    cluster.run("bash", "-ec", copy_template, cwd=tank, timeout=None)
    for name in ("build.rs", "src/bin/level.rs"):
        (firmware / name).write_text(files[name])
    image = cargo("build --release --bin level --features auth", cwd=firmware) / IMAGES / "level"

    flash, ram = sizes(image)
    record_property("bytes", f"{flash} of flash, at most {CHIP_FLASH - STORE_FLASH}; {ram} of static RAM")
    assert flash + STORE_FLASH <= CHIP_FLASH

    (tank / "src/lib.rs").write_text(files["src/lib.rs"].replace("i8", "u8").replace("_signed", ""))
    with pytest.raises(AssertionError, match=r"`u8` would misread the flash.*schemas/tank/command\.txt"):
        cargo("build --release --bin level --features auth", cwd=firmware)


@pytest.mark.parametrize("program", ["valves", "valves2", "pump", "remote", "register"])
def test_key_takes_flash_only_if_it_is_used(build, record_property, program):
    flash, ram = sizes(build(program))
    without_key, _ = sizes(build(program, has_key=False))
    record_property("bytes", f"{flash} of flash, {without_key} without auth; {ram} of static RAM")
    assert without_key < flash


def test_lock_and_changes_take_flash_only_if_they_are_used(cargo, record_property):
    def flash(flags):
        return sizes(cargo(f"rustc --release --example costs -- {flags}") / IMAGES / "examples/costs")[0]

    plain = flash("")
    for option in ("lock", "changes"):
        added = flash(f"--cfg {option}") - plain
        record_property(option, f"adds {added} bytes to {plain}, with auth")
        assert added > 0


@pytest.mark.parametrize("boards", [3, 7])
def test_one_pump_runs_at_a_time(emulate, build, record_property, boards):
    # The lease of a failed holder has to expire first.
    recovery = LEASE_SECONDS + PUMP_HANDOVER_SECONDS + 2 + boards
    script = emulate(build("pump"), boards)
    last = boards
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

    events = script.run()
    for name, span in spans.items():
        assert select(events, "pumping", span), name
    tokens = [int(event.what.split()[-1]) for event in select(events, "pumping")]
    assert tokens == sorted(set(tokens))
    assert overlaps(events) == 0
    runs = [event.what for event in select(events, "runs: Ok")]
    assert 0 < len(runs) == len(set(runs))
    leaders = {tuple(event.what.split()[1::4]) for event in events if " leads in term " in event.what}
    assert len(leaders) == len({term for _, term in leaders}) > 1

    assert len(select(events, "cut")) == 2
    [problem] = select(events, ("stopped", "error"))
    assert (problem.board, problem.what) == (last, "stopped: DataLost")
    assert erased[0] < problem.seconds <= erased[1]
    assert failed_boards(events) == {last}

    replaced_after = select(events, "this board votes")[0].seconds - joining[0]
    record_property("seconds until the replacement votes", round(replaced_after, 1))
    assert replaced_after < 2 * boards
    if boards == 3:
        assert script.run() == events


def test_valves_fit_their_ram_during_a_snapshot_transfer(emulate, build, record_property):
    image = build("valves")
    assert not [name for name in symbols(image) if name.startswith("__rust") and "alloc" in name]

    script = emulate(image, 3)
    everyone = (1, 2, 3)
    for board in everyone:
        script.on(board, "pins IsTapped true", "pins LongestBreakMillis 100", "pins IsScripted true")
    script.wait(1.5)
    # Among rapid taps, no valve stays chosen for a whole handover. So one board begins alone.
    script.on(2, "pins Press")
    script.wait(VALVE_HANDOVER_SECONDS + 0.5)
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

    events = script.run()
    assert len(select(events, "command: Ok", away)) > 16
    assert times(events, 3, "command: Ok", since=away[1])
    assert select(events, "lit")
    assert overlaps(events) == 0
    assert not failed_boards(events)

    _, ram = sizes(image)
    stack = max(int(event.what.split()[1]) for event in select(events, "stack"))
    record_property("bytes", f"{ram} of RAM and {stack} of stack")
    assert ram + stack <= RAM_LIMIT


def test_each_board_keeps_its_state_and_its_valve_in_an_idle_cluster(emulate, build):
    script = emulate(build("valves"), 3)
    for board in (1, 2, 3):
        script.on(board, "pins IsTapped true", "pins IsScripted true")
    script.wait(1.5)
    script.on(3, "pins Press")
    script.wait(VALVE_HANDOVER_SECONDS + 3)

    events = script.run()
    assert [(event.board, event.what) for event in select(events, ("lit", "dark"))] == [(3, "lit")]
    assert not select(events, "no state")


def test_register_counts_on_after_resets_and_an_erased_board(emulate, build):
    script = emulate(build("register"), 3)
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

    events = script.run()
    earlier = [0]
    for name, span in spans.items():
        counts = [int(event.what.split()[1]) for event in select(events, "presses", span)]
        assert 0 < len(counts) == len(set(counts)), name
        assert min(counts) > max(earlier), name
        earlier += counts
    assert len(select(events, "cut")) == 1

    # The erased board stops, is reset, and stops again.
    problems = [(event.board, event.what) for event in select(events, ("stopped", "error"))]
    assert problems == [(3, "stopped: DataLost")] * 2
    assert times(events, 3, "watchdog")
    assert failed_boards(events) == {3}


def test_board_that_hangs_or_panics_closes_its_valve_and_rejoins(emulate, build):
    script = emulate(build("valves"), 3)
    for board in (1, 2, 3):
        script.on(board, "pins IsTapped true", "pins IsScripted true")

    def press(board, seconds):
        script.on(board, "pins Press")
        return script.wait(seconds)[0]

    script.wait(1.5)
    press(1, VALVE_HANDOVER_SECONDS + 0.5)
    script.hang(1)
    hang, _ = script.wait(WATCHDOG_SECONDS + 1.5 + VALVE_HANDOVER_SECONDS)
    closing = press(1, 0.5)
    press(2, VALVE_HANDOVER_SECONDS + 0.5)
    script.on(2, "radio IsBroken true")
    panic, _ = script.wait(3 * WATCHDOG_SECONDS + 2 + 3)
    script.on(2, "radio IsBroken false")
    script.wait(3)
    repaired = press(2, 1)

    events = script.run()

    def delay(board, prefix, since):
        return min(times(events, board, prefix, since), default=float("inf")) - since

    reset = delay(1, "watchdog", hang)
    assert reset <= WATCHDOG_SECONDS + 0.001
    assert delay(1, "dark", hang) == pytest.approx(reset, abs=0.001)
    assert delay(1, "lit", hang + reset) < 1.5 + VALVE_HANDOVER_SECONDS
    assert times(events, 1, "command: Ok", closing)

    pause = delay(2, "lit", closing) - delay(1, "dark", closing)
    assert pause == pytest.approx(VALVE_HANDOVER_SECONDS, abs=0.5)
    assert overlaps(events) == 0

    # A panic closes the valve, and then logs. The probe reads the log every 20 ms.
    assert 0 <= delay(2, "halted", panic) - delay(2, "dark", panic) < 0.021
    # A board that keeps failing waits ever longer before it erases flash.
    assert [round(delay(2, "erase", reset), 0) for reset in times(events, 2, "watchdog")] == [0, 2, 4]
    assert times(events, 2, "command: Ok", repaired)
    assert len(times(events, 1, "watchdog")) == 1
    assert 3 not in failed_boards(events)


def alone(emulate, image):
    """A cluster of one board, whose button only the script presses."""
    script = emulate(image, 1)
    script.on(1, "pins IsTapped true", "pins IsScripted true")
    return script


def test_board_without_an_id_logs_a_remedy_that_works(emulate, build):
    script = alone(emulate, build("valves"))
    script.on(1, "uicr Erase 0 0x1000")
    blank = script.wait(0.5)
    script.identify(1, 1, 1)
    script.on(1, "machine Reset")
    script.wait(1.5)
    script.on(1, "pins Press")
    pressed, _ = script.wait(VALVE_HANDOVER_SECONDS + 0.5)

    events = script.run()
    [remedy] = select(events, "panicked at 'this board has no ID", blank)
    assert "quorate-site id" in remedy.what
    assert "probe-rs download" in remedy.what
    assert select(events, "lit")[0].seconds > pressed
    assert not select(events, "error")


def test_board_runs_behind_a_bootloader(emulate, build):
    script = alone(emulate, build("valves"))
    script.add_bootloader(1, WATCHDOG_SECONDS, requests=0b1000_0101)
    script.wait(WATCHDOG_SECONDS + 0.5)
    script.on(1, "pins Press")
    script.wait(VALVE_HANDOVER_SECONDS + 0.5)

    events = script.run()
    assert select(events, "lit")
    assert not failed_boards(events)


def test_slow_watchdog_of_a_bootloader_keeps_the_valve_closed(emulate, build):
    script = alone(emulate, build("valves"))
    script.add_bootloader(1, 5)
    script.wait(1.5)

    events = script.run()
    assert select(events, "stopped: the watchdog takes 5000 ms")
    assert not select(events, ("lit", "erase"))


@pytest.mark.parametrize(("seconds", "runs_in_sleep"), [(WATCHDOG_SECONDS, False), (1, True)])
def test_unusable_watchdog_keeps_the_valve_closed(emulate, build, seconds, runs_in_sleep):
    script = alone(emulate, build("valves"))
    script.add_bootloader(1, seconds, runs_in_sleep=runs_in_sleep)
    script.wait(1.5)
    script.on(1, "pins Press")
    script.wait(0.3)

    events = script.run()
    assert select(events, "panicked at 'the watchdog was already running")
    assert not select(events, ("lit", "erase"))


def test_overwritten_count_of_failures_causes_no_pause(emulate, build):
    image = build("valves")
    [count] = [at for name, at in symbols(image).items() if "FAILURES" in name]
    script = alone(emulate, image)
    script.wait(0.5)
    script.hang(1)
    script.on(1, f"sysbus WriteDoubleWord {count} 100")
    script.wait(WATCHDOG_SECONDS + 0.5)

    events = script.run()
    [reset] = times(events, 1, "watchdog")
    assert times(events, 1, "erase", reset)


def test_process_opens_a_valve_through_the_bridge(cluster, emulate, cargo, build, tmp_path):
    """The example runs in real time, so this run does not repeat exactly."""
    example = cargo("build -p quorate-gateway --example valve", cwd=MODELS) / "debug/examples/valve"
    script = emulate(build("valves"), 3, build("bridge"))
    for board in (1, 2, 3):
        script.on(board, "pins IsTapped true", "pins IsScripted true")
    # A valve opens at once only if all have been closed for a handover.
    script.wait(1.5)
    for seconds in (0.5, VALVE_HANDOVER_SECONDS):
        script.on(1, "pins Press")
        script.wait(seconds)

    port = tmp_path / "bridge"
    script.on(4, f'emulation CreateUartPtyTerminal "line" "{port}"', "connector Connect sysbus.uart line")
    # Virtual time must not run ahead of the example.
    script.lines.append("emulation SetGlobalAdvanceImmediately false")
    script.wait(5)

    script.start()
    until(lambda: port.exists() or script.process.poll() is not None, timeout=3600)
    for valve, state in [(2, "board: Some(2)"), (0, "board: None")]:
        _, output = cluster.spawn(example, MODELS / "public.site", port, valve).result()
        assert [output.count(part) for part in (state, "is_voter: true", "is_leader: true")] == [1, 3, 1]

    events = script.events()
    [opened] = select(events, "lit")
    assert opened.board == 2
    assert times(events, 2, "dark", opened.seconds)
    assert not failed_boards(events)


@pytest.mark.parametrize("boards", [3, 7])
def test_update_can_be_undone_until_it_is_finished(emulate, build, boards):
    old = build("valves", boards)
    new = build("valves2", boards)
    script = emulate(old, boards)
    everyone = range(1, boards + 1)
    break_millis = 200 * boards
    for board in everyone:
        script.on(board, "pins IsTapped true", f"pins LongestBreakMillis {break_millis}")

    # After a restart, three boards serve within 3 s. Seven can need more: a board that has restarted is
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

    events = script.run()
    for name, span in spans.items():
        assert {event.board for event in select(events, "command: Ok", span)} == set(everyone), name
    assert [event.what.split()[1] for event in select(events, "upgrade")] == ["Err(Outdated)", "Ok(())"]

    # The new field changes only after the upgrade, and all boards have it in the end.
    counts = [event for event in events if event.what.endswith(" openings") and event.what != "0 openings"]
    assert counts[0].seconds > spans["all are updated"][0]
    assert {event.board for event in counts if event.seconds > late[1]} == set(everyone)

    [problem] = select(events, ("stopped", "error"))
    assert (problem.board, problem.what) == (boards, "stopped: Outdated")
    assert problem.seconds > late[0]
    assert failed_boards(events) == {boards}
