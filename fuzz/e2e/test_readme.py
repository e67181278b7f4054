"""Follows the commands of the README in their order, and presses the key that it names.

Each `cargo run` is replaced by the built program. `.ci/pages --slow` runs cargo itself.
"""

import re
import shlex

import pytest

from cluster import ROOT, is_listening, until
from server.terminal import Dev

STEP = re.compile(r"^cargo run (.*)$|Press (\d) to kill", re.M)
FIRST_PORT = 7411
# A pattern for the output of each program that ends.
OUTPUTS = {
    "examples/three_nodes": r"has restarted and knows that bob holds the lock$",
    "quorate": r"^\d+$",
}


def program_of(cargo_options):
    if example := re.search(r"--example (\S+)", cargo_options):
        return f"examples/{example[1]}"
    return "quorate"


@pytest.mark.smoke
@pytest.mark.xdist_group("fixed-ports")
def test_commands_of_the_readme(cluster):
    steps = []
    for line, key in STEP.findall((ROOT / "README.md").read_text()):
        cargo_options, _, words = line.partition("-- ")
        program = program_of(cargo_options)
        arguments = shlex.split(words, comments=True)

        if arguments == ["dev"]:
            dev = Dev(cluster)
            steps.append("dev")
        elif key:
            dev.press(key)
            until(lambda: not is_listening(FIRST_PORT + int(key) - 1))
            steps.append("kill")
        else:
            result = cluster.run(cluster.program(program), *arguments, timeout=600)
            assert re.search(OUTPUTS[program], result.stdout + result.stderr, re.M)
            steps.append(program)

    assert steps[-3:] == ["dev", "kill", "quorate"]
