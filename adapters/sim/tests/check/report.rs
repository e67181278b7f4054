//! What a failing test prints, and the steps of a script.

use crate::register::{Register, RegisterWorkload};
use crate::support::panic_of;
use quorate::NodeId;
use quorate_sim::{Happening, Script};
use std::path::Path;

#[test]
fn failing_test_prints_the_invariant_its_page_and_how_to_repeat_it() {
    let text = panic_of(|| quorate_sim::simulate::<Register, _>(0..20, 5, |_| RegisterWorkload::of(true)));
    for part in ["failed: ", "shrunk: 3 nodes", "repeat: QUORATE_SEED=", "let simulation = Simulation::"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(text.contains("cause:    No fault is needed"), "{text}");
    let path = text.lines().find_map(|line| line.strip_prefix("  page: ")).expect("it names a page");
    assert!(Path::new(path).is_file() && path.contains("failing_test_prints"), "{path}");
}

/// As the test above has printed it once.
#[test]
fn printed_test_fails_in_the_same_way() {
    use quorate_sim::*;
    let faults = Faults {
        duration: std::time::Duration::from_micros(500000),
        network: NetworkFaults { latency: MicrosRange { min: 500, max: 5000 }, ..NetworkFaults::NONE },
        interval: MicrosRange { min: 10000, max: 400000 },
        ..Faults::none()
    };
    let simulation = Simulation::new(0, 3, faults);
    let outcome = simulation.workload::<Register, _>(|_| RegisterWorkload::of(true));
    assert_eq!(outcome.violation.map(|violation| violation.step), Some(4));
}

#[test]
fn script_loses_delays_and_duplicates_a_message_in_flight() {
    let arrivals = |act: fn(&mut Script<Register, RegisterWorkload>)| {
        let mut script = Script::new(3, RegisterWorkload::default()).tolerant();
        script.request(NodeId::new(1), 1, 42);
        act(&mut script);
        script.run_to_step(100);
        let arrivals = script.events().iter().filter(|event| event.what == Happening::Receive { frame: 1 });
        Vec::from_iter(arrivals.map(|event| event.micros))
    };
    assert_eq!(arrivals(|_| {}), [1_000]);
    assert_eq!(arrivals(|script| script.lose(1)), [0; 0]);
    assert_eq!(arrivals(|script| script.delay(1, std::time::Duration::from_millis(5))), [6_000]);
    assert_eq!(arrivals(|script| script.duplicate(1)), [1_000, 1_000]);
}
