#!/usr/bin/env python3
"""Builds target/site: the README, the documentation, the playground and the API reference.

Any static host can publish the folder under any path. The exit status is 1 if a link in it is broken.
"""

import argparse
import json
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
OUTPUT = ROOT / "target/site"


def run(*command):
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"the site is not built, because this command failed: {' '.join(map(str, command))}")
    return done.stdout


def install_libraries():
    """Installs into target/, so that nothing outside of the checkout changes."""
    wanted, folder = HERE / "requirements.txt", ROOT / "target/site-libraries"
    installed = folder / wanted.name
    if not installed.exists() or installed.read_bytes() != wanted.read_bytes():
        run(sys.executable, "-m", "pip", "install", "--quiet", "--upgrade", "--target", folder, "-r", wanted)
        shutil.copy(wanted, installed)
    sys.path.insert(0, str(folder))


def published_libraries(metadata):
    """Returns the package, the name in Rust and the description of each."""
    return sorted(
        (package["name"], target["name"], package["description"])
        for package in metadata["packages"]
        for target in package["targets"]
        if package["publish"] != [] and "lib" in target["kind"]
    )


def build_api(folder, libraries):
    selection = [
        "--locked",
        "--all-features",
        "--lib",
        *(f"--package={package}" for package, *_ in libraries),
    ]
    run("cargo", "check", *selection)
    # Rustdoc would keep the pages and the search index of earlier builds.
    run("cargo", "clean", "--doc")
    # Rustdoc links to another crate only if that crate's folder exists, and cargo removes the folder while it
    # documents the crate. So the folders come first, and the crates take turns.
    for _, name, _ in libraries:
        (folder / name).mkdir(parents=True)
    run("cargo", "doc", "--no-deps", "--jobs=1", *selection)
    return folder


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--api", type=Path, metavar="FOLDER", help="reuses the output of cargo doc")
    parser.add_argument("--playground", type=Path, metavar="FILE", help="reuses a playground that is built")
    options = parser.parse_args()
    install_libraries()
    from links import broken_links
    from pages import Site

    metadata = json.loads(run("cargo", "metadata", "--no-deps", "--format-version=1"))
    libraries = published_libraries(metadata)
    if not options.playground:
        run("cargo", "run", "--locked", "-p", "quorate-sim-cli", "--", "playground")
    api = options.api or build_api(Path(metadata["target_directory"]) / "doc", libraries)

    shutil.rmtree(OUTPUT, ignore_errors=True)
    site = Site(ROOT, OUTPUT, run("git", "ls-files", "-z").split("\0")[:-1])
    site.add_playground(options.playground or ROOT / "target/playground.html")
    site.add_api(api, libraries)
    site.add_documents()
    pages, links, broken = broken_links(OUTPUT)
    for page, link in broken:
        print(f"{page}: broken link to {link}", file=sys.stderr)
    print(f"{OUTPUT}: {pages} pages, {links} links, {len(broken)} broken")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
