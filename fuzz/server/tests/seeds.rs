//! A few seeds of `quorate-sim --machine server`. `.ci/mutants` asks them about the rules that only a cluster
//! with faults can break.

use quorate_server_sim::SERVER;
use quorate_sim::Simulation;

#[test]
fn first_seeds_violate_nothing() {
    for seed in 0..=8 {
        assert_eq!(SERVER.run(Simulation::random(seed, 3)).violation, None, "seed {seed}");
    }
}
