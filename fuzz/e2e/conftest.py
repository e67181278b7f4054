"""Options, fixtures and reports of the tests that run real processes."""

import ctypes
import random
import signal
import subprocess
from pathlib import Path

import pytest

pytest.register_assert_rewrite("boards", "cluster", "faults", "library", "playground", "power_cuts", "server")
pytest.register_assert_rewrite("upgrades")

from cluster import ROOT, Cluster, require

REPORTED_LOG_LINES = 30
CLONE_NEWNS = 0x20000


def pytest_addoption(parser):
    parser.addoption("--programs", type=Path, default=ROOT / "target/debug", help="default: target/debug")
    parser.addoption("--released", type=Path, help="the programs of the last release, for the upgrade test")
    parser.addoption("--seed", type=int, default=random.randrange(10**6), help="default: random")
    parser.addoption("--cuts", type=int, default=125, help="power cuts of each program on each file system")
    parser.addoption("--duration", type=int, default=10, help="seconds for each subject; default: 10")


def pytest_configure_node(node):
    node.workerinput["seed"] = node.config.option.seed


def pytest_configure(config):
    # Otherwise each worker of pytest-xdist would draw a seed of its own.
    if hasattr(config, "workerinput"):
        config.option.seed = config.workerinput["seed"]

    # An interrupt tears the fixtures down, so no process or mount stays behind.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)


def pytest_report_header(config):
    return f"options: --programs={config.option.programs} --seed={config.option.seed}"


@pytest.fixture(scope="session")
def programs(pytestconfig):
    return pytestconfig.option.programs.resolve()


@pytest.fixture(scope="session")
def seed(pytestconfig):
    return pytestconfig.option.seed


@pytest.fixture
def cluster(programs, tmp_path):
    """A cluster without nodes."""
    with Cluster(programs, tmp_path) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def healthy(programs, tmp_path_factory):
    """Three servers, which the tests of a module share. A test that harms a node takes `cluster`."""
    with Cluster(programs, tmp_path_factory.mktemp("healthy")) as cluster:
        cluster.serve()
        yield cluster


@pytest.fixture(scope="session")
def private_mounts():
    """Enters a mount namespace, whose mounts end with its last process."""
    require(root=True)
    if ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
        pytest.fail("this test needs the right to mount (CAP_SYS_ADMIN)", pytrace=False)
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)


def fail_if_skipped(report):
    if report.skipped:
        report.outcome = "failed"
        report.longrepr = f"a test may not be skipped: {report.longrepr}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = fail_if_skipped((yield))
    clusters = [value for value in item.funcargs.values() if isinstance(value, Cluster)]
    if report.failed and clusters:
        for log in sorted(clusters[0].directory.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            report.sections.append((str(log), "\n".join(lines[-REPORTED_LOG_LINES:])))
    return report


def pytest_terminal_summary(terminalreporter):
    """Prints the figures that tests have passed to `record_property`."""
    for report in terminalreporter.getreports("passed") + terminalreporter.getreports("failed"):
        for name, value in getattr(report, "user_properties", []):
            terminalreporter.write_line(f"{report.head_line}: {name}: {value}")
