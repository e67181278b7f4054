"""Builds the programs and the lock server, from this checkout or against an older commit."""

import shutil
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from .cases import Nodes, System

CRATE = Path(__file__).resolve().parents[1]
ROOT = CRATE.parents[2]
TARGET = ROOT / "target/comparison"
SERVER = "quorate"


@dataclass
class Build:
    """The programs of one commit."""

    root: Path
    target: Path
    commit: str | None = None
    """None stands for this checkout."""
    programs: dict[str, Path] = field(default_factory=dict)

    def add(self, names: Iterable[str]) -> bool:
        """Builds programs of the comparison. Returns whether all of them have compiled."""
        names = sorted(names)
        # With the whole workspace, each selection of programs has the same features in its dependencies.
        options = ["--workspace", "--target-dir", str(self.target), *(f"--bin={name}" for name in names)]
        if names and not self._cargo(self.root / CRATE.relative_to(ROOT), options):
            return False

        self.programs |= {name: self.target / "release" / name for name in names}
        return True

    def add_server(self, *options: str) -> bool:
        target = self.root / "target"
        if not self._cargo(
            self.root, ["-p=quorate-server", f"--bin={SERVER}", f"--target-dir={target}", *options]
        ):
            return False

        self.programs[SERVER] = target / "release" / SERVER
        return True

    def has(self, system: System) -> bool:
        return system.program in self.programs and (system.nodes != Nodes.SERVER or SERVER in self.programs)

    def _cargo(self, directory: Path, options: list[str]) -> bool:
        # An older library may need other dependencies than those of the lock file.
        locked = [] if self.commit else ["--locked"]
        return subprocess.call(["cargo", "build", "--release", *locked, *options], cwd=directory) == 0


def check(has_compiled: bool) -> None:
    if not has_compiled:
        sys.exit("the programs cannot be built: see cargo's messages above")


def build_checkout(systems: set[System]) -> Build:
    build = Build(ROOT, TARGET)
    tools = {"relay", "certify"} if any(system.is_far for system in systems) else set()
    check(build.add({system.program for system in systems} | tools))
    if any(system.nodes == Nodes.SERVER for system in systems):
        check(build.add_server())
    return build


def build_baseline(commit: str, systems: set[System], checkout: Build) -> Build:
    """Builds today's programs against the library of a commit. It leaves out those that do not compile."""
    root = export(commit)
    # Cargo tells sources apart by their times alone, so two commits must not share a target directory.
    build = Build(root, root / "target/comparison", commit)

    # The relay, the certificates and the clients of the server do not depend on the library under test.
    on_library = {system.program for system in systems if system.nodes == Nodes.PROGRAM}
    build.programs = {
        name: path for name, path in checkout.programs.items() if name not in on_library | {SERVER}
    }
    if not build.add(on_library):
        for program in sorted(on_library):
            build.add([program])

    if any(system.nodes == Nodes.SERVER for system in systems):
        build.add_server()
    return build


def resolve(revision: str) -> str:
    command = [
        "git",
        "rev-parse",
        "--verify",
        "--quiet",
        "--short=8",
        "--end-of-options",
        f"{revision}^{{commit}}",
    ]
    found = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if found.returncode:
        sys.exit(f"git knows no commit '{revision}': correct --baseline, or fetch the history")
    return found.stdout.strip()


def export(commit: str) -> Path:
    """Returns a copy of a commit, with today's programs in place of its own."""
    root = TARGET / commit
    if not root.exists():
        # An export that was interrupted must not pass for a whole one.
        partial = root.with_suffix(".partial")
        partial.mkdir(parents=True, exist_ok=True)
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", partial], input=archive, check=True)
        partial.rename(root)

    # The copies keep their times, so cargo rebuilds only what has changed.
    crate = root / CRATE.relative_to(ROOT)
    shutil.rmtree(crate, ignore_errors=True)
    shutil.copytree(CRATE, crate, ignore=shutil.ignore_patterns("target", "__pycache__"))
    return root
