"""Cuts the power of clusters on real file systems, and looks for lost writes.

The tests shut down only file systems that they have made, in image files of up to 1 GB in all.
"""

import collections
import shutil

import pytest

from cluster import Cluster
from power_cuts.power import FILE_SYSTEMS
from power_cuts.programs import PROGRAMS, Lost
from power_cuts.scenario import Scenario

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(2 * 3600),
    pytest.mark.usefixtures("private_mounts"),
    pytest.mark.parametrize("file_system", FILE_SYSTEMS),
    pytest.mark.parametrize("program", PROGRAMS),
]

MAX_SCENARIOS = 100


def test_no_acknowledged_write_is_lost(cluster, seed, pytestconfig, record_property, program, file_system):
    """Runs scenarios until there were enough cuts, and one inside each of their phases."""
    cuts = []
    writes = 0
    for scenario_seed in range(seed, seed + MAX_SCENARIOS):
        print(f"--seed={scenario_seed} begins with this scenario")
        shutil.rmtree(cluster.directory)
        cluster.directory.mkdir()
        with Cluster(cluster.programs, cluster.directory) as hosts:
            scenario = Scenario(hosts, PROGRAMS[program], file_system, scenario_seed)
            scenario.run()

        cuts += scenario.cuts
        writes += scenario.program.writes()
        inside = collections.Counter(phase for phase, call in cuts if call)
        missed = {phase for phase, _ in cuts} - set(inside)
        if len(cuts) >= pytestconfig.option.cuts and not missed:
            break

    record_property(f"{writes} writes and {len(cuts)} cuts", dict(inside))
    assert not missed, "the patterns in `PHASES` may no longer match the names of the files"


def test_loss_is_noticed_without_syncs(cluster, seed, program, file_system):
    scenario = Scenario(cluster, PROGRAMS[program], file_system, seed, may_write_directly=False)
    # The cluster bootstraps with syncs, so that it loses writes and not its whole directories.
    scenario.initialize()
    scenario.verify(may_copy=scenario.nodes)

    scenario.has_syncs = False
    with pytest.raises(Lost):
        for _ in range(10):
            scenario.cut("load", is_total=True)
            scenario.verify()
