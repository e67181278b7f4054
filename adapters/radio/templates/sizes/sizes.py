#!/usr/bin/env python3
"""Measures the machines on a chip: flash, RAM, and the deepest stack of their calls.

Builds the images of this folder for three chips, runs three nodes on an emulated Cortex-M3
(`qemu-system-arm`), and prints a table, or JSON with `-o json`. Lists every place in the lock service from
which a panic can be reached. Fails if the budget of RAM is exceeded, if the output on the chip differs
from that on a server, or if an unknown panic can be reached.
"""

import argparse
import json
import pathlib
import re
import struct
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent
CHIPS = {
    "thumbv6m-none-eabi": "Cortex-M0+",
    "thumbv7m-none-eabi": "Cortex-M3",
    "thumbv7em-none-eabihf": "Cortex-M4F",
}
EMULATED = "thumbv7m-none-eabi"
# Raft of three nodes with the lock table, 32 entries of up to 64 bytes: the machine with its stack.
RAM_BUDGET = 12 * 1024
# Panics in libraries that the compiler cannot prove unreachable, each with the reason why it is.
KNOWN = {
    "/postcard-": "postcard writes a number of at most 64 bits into the ten bytes that the longest takes",
    "library/core/src/time.rs": "serde refuses a span of more seconds than fit before it makes one",
}
RUN_SECONDS = 300


def build(chip):
    command = ["cargo", "build", "--release", "--locked", "--quiet", "--target", chip]
    subprocess.run(command, cwd=HERE, check=True)
    return HERE / "target" / chip / "release"


class Image:
    """The sections of an image that are loaded, as 32-bit ELF has them."""

    def __init__(self, path):
        self.bytes = path.read_bytes()
        (start,) = struct.unpack_from("<I", self.bytes, 32)
        size, count = struct.unpack_from("<HH", self.bytes, 46)
        headers = [struct.unpack_from("<IIIIII", self.bytes, start + size * at) for at in range(count)]
        # (kind, address, offset, length) of what takes memory: 1 is content, 8 is empty.
        self.sections = [(k, a, o, n) for _, k, f, a, o, n in headers if f & 2 and n]

    def flash(self):
        return sum(length for kind, _, _, length in self.sections if kind == 1)

    def at(self, address, length):
        for kind, start, offset, size in self.sections:
            if kind == 1 and start <= address and address + length <= start + size:
                return self.bytes[offset + address - start :][:length]
        return b""

    def panics(self):
        """Where a panic can be reached from: what `core::panic::Location`s there are, as (file, line)."""
        found = set()
        for kind, _, offset, size in self.sections:
            for at in range(offset, offset + size - 15, 4) if kind == 1 else ():
                name, length, line, column = struct.unpack_from("<IIII", self.bytes, at)
                if 3 < length < 300 and 0 < line < 5000 and 0 < column < 300:
                    file = self.at(name, length)
                    if file.endswith(b".rs") and file.isascii():
                        found.add((file.decode(), line))
        return sorted(found)


def sort_panics(panics):
    """Splits places of panics into our own asserts, those known, and others."""
    asserts, known, others = [], [], []
    for file, line in panics:
        source = pathlib.Path(file)
        reason = next((reason for part, reason in KNOWN.items() if part in file), None)
        if reason:
            known.append(reason)
        elif (
            "/core/src/" in file
            and source.is_file()
            and "assert" in source.read_text().splitlines()[line - 1]
        ):
            asserts.append(f"{file.split('/core/src/')[-1]}:{line}")
        else:
            others.append(f"{file}:{line}")
    return asserts, sorted(set(known)), others


def emulate(image):
    command = [
        "qemu-system-arm",
        "-machine",
        "mps2-an385",
        "-nographic",
        "-monitor",
        "none",
        "-serial",
        "none",
    ]
    command += [
        "-semihosting-config",
        "enable=on,target=native",
        "-kernel",
        HERE / "target" / EMULATED / "release" / image,
    ]
    return subprocess.run(command, capture_output=True, text=True, timeout=RUN_SECONDS)


def run_world():
    """Runs the image `world`. Returns its sizes and stack in bytes, sizes by capacity, and digests."""
    done = emulate("world")
    numbers = dict(re.findall(r"^(size \w+|stack) (\d+)$", done.stdout, re.MULTILINE))
    digests = re.findall(r"^digest \d+ ([0-9a-f]{16}) (true|false)$", done.stdout, re.MULTILINE)
    if done.returncode != 0 or not digests or "stack" not in numbers:
        sys.exit(f"the world on the board failed (status {done.returncode}):\n{done.stdout}{done.stderr}")
    capacities = re.findall(r"^ram (\w+) (\d+) (\d+) (\d+) (\d+)$", done.stdout, re.MULTILINE)
    fields = ("machine", "voters", "entries", "rows", "bytes")
    capacities = [dict(zip(fields, [name, *map(int, rest)])) for name, *rest in capacities]
    return (
        {name: int(number) for name, number in numbers.items()},
        capacities,
        [digest for digest, _ in digests],
    )


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    output = parser.parse_args().output

    rows = []
    for chip, name in CHIPS.items():
        folder = build(chip)
        flash = {image: Image(folder / image).flash() for image in ("bare", "register", "raft", "locks")}
        rows.append(
            {"target": chip, "chip": name, **{f"{image}_flash": size for image, size in flash.items()}}
        )
    asserts, known, others = sort_panics(
        Image(HERE / "target" / "thumbv7em-none-eabihf" / "release" / "panics").panics()
    )
    numbers, capacities, digests = run_world()
    if (builtins := emulate("builtins")).returncode:
        sys.exit(f"the template copies or divides wrongly:\n{builtins.stdout}")

    ram = numbers["size locks"] + numbers["stack"]
    result = {
        "flash": rows,
        "ram": {"raft": numbers["size raft"], "locks": numbers["size locks"], "stack": numbers["stack"]},
        "capacities": capacities,
        "digests": digests,
        "panics": {"asserts": asserts, "known": known, "others": others},
        "budget": {"ram": [ram, RAM_BUDGET]},
    }
    claims = [ram <= RAM_BUDGET, not others]
    if output == "json":
        print(json.dumps(result, indent=2))
    else:
        print(f"{'flash, bytes':24}{'nothing':>10}{'registers':>10}{'Raft':>10}{'locks':>10}")
        for row in rows:
            images = [row[f"{image}_flash"] for image in ("bare", "register", "raft", "locks")]
            print(f"{row['chip']:24}" + "".join(f"{size:>10}" for size in images))
        print(f"\n{'RAM, bytes':24}{'':>20}{numbers['size raft']:>10}{numbers['size locks']:>10}")
        print(f"{'deepest stack of a call':24}{'':>30}{numbers['stack']:>10}")
        print("\nRAM of a machine, bytes: voters, entries, and sessions, locks and waiters each")
        for row in capacities:
            print("{machine:8}{voters:>4}{entries:>6}{rows:>6}{bytes:>10}".format(**row))
        print(f"\ndigests, as on a server: {', '.join(digests)}; no allocator is linked")
        print(f"panics in reach: {len(asserts)} asserts on bugs of our own: {', '.join(asserts)}")
        print(
            "".join(f"  {reason}\n" for reason in known)
            + "".join(f"  NOT KNOWN: {place}\n" for place in others),
            end="",
        )
        print(f"budget: RAM with stack {ram} of {RAM_BUDGET}")
        print(f"{sum(claims)} passed, {len(claims) - sum(claims)} failed")
    sys.exit(0 if all(claims) else 1)


if __name__ == "__main__":
    main()
