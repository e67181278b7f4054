import contextlib
import ctypes
import subprocess

import pytest

from cluster import require
from faults.hosts import SCRATCH
from faults.subjects import SUBJECTS
from upgrades.site import Releases, UpgradeSite

CLONE_NEWNET = 0x40000000


@pytest.fixture(scope="session")
def releases(pytestconfig, programs):
    if not pytestconfig.option.released:
        pytest.fail("this test needs --released: run `.ci/deep upgrades`", pytrace=False)

    releases = Releases(old=pytestconfig.option.released.resolve(), new=programs)
    require(*(release / name for release in releases for name in ("quorate", "fault-node")))
    return releases


@pytest.fixture
def private_network(private_mounts):
    """Enters a new network namespace. Afterwards, frees the disks and the namespaces of the hosts."""
    require("ip", "nsenter", "cc")
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0, "this test needs a network namespace"
    yield
    subprocess.run(["umount", "--lazy", SCRATCH], check=True)


@pytest.fixture(params=SUBJECTS)
def site(request, releases, seed, private_network, tmp_path):
    """A site without nodes, for each subject of the fault test."""
    with contextlib.chdir(tmp_path), UpgradeSite(releases, request.param, seed) as site, site.supervised():
        yield site
