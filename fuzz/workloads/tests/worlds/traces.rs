//! Traces, forks and shrinking, with the machines of this repository.

use quorate_sim::{Happening, Simulation, read_trace, write_trace};
use quorate_workloads::{MACHINES, SimulatedMachine};

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn recording_changes_no_run_and_each_arrival_has_its_send() {
    for machine in MACHINES {
        let short = Simulation::from_input(&[3, 2, 40]);
        let (plain, recorded) = (machine.run(short.clone()), machine.run(short.recorded()));
        assert_eq!(plain.report, recorded.report, "{machine}");
        let mut sent = 0;
        for event in &recorded.events {
            match event.what {
                Happening::Send { frame, .. } => sent = frame,
                Happening::Receive { frame } | Happening::Drop { frame, .. } => {
                    assert!((1..=sent).contains(&frame))
                }
                _ => {}
            }
        }
        assert!(sent > 0 && plain.events.is_empty(), "{machine}");
    }
}

#[test]
fn trace_is_read_back_unless_it_is_damaged_or_of_another_version() {
    let events = MACHINES[0].run(Simulation::from_input(&[3, 0, 40]).recorded()).events;
    let mut bytes = Vec::new();
    write_trace(&events, &mut bytes).expect("a vector grows");
    assert!(bytes.starts_with(b"{\"version\":1}\n{\"step\":0,\"micros\":0,\"node\":1,\"kind\":\"start\"}\n"));
    assert_eq!(read_trace(&bytes[..]).expect("it is intact"), events);
    let error = |bytes: &[u8]| read_trace(bytes).expect_err("it is refused").to_string();
    assert!(error(&bytes[..30]).contains("line 2 is damaged"));
    assert!(error(b"{\"version\":2}\n").contains("it has version 2"));
}

#[test]
fn fork_keeps_the_past_and_changes_the_future() {
    let run = Simulation::from_input(&[3, 0, 40]).recorded();
    let [one, other] = [run.clone(), run.fork(50, 1)].map(|run| MACHINES[0].run(run).events);
    let same = one.iter().zip(&other).take_while(|(one, other)| one == other).count();
    assert!((50..100).contains(&one[same].step), "{}", one[same]);
}

#[test]
fn violation_is_shrunk_and_its_page_repeats() {
    let machine = SimulatedMachine::by_name("three-phase").expect("it is listed");
    let splits = |run: &Simulation| {
        machine.run(run.clone()).known_violation.is_some_and(|found| (400..2_000).contains(&found.step))
    };
    let run = (0..200).map(|seed| Simulation::random(seed, 5)).find(splits).expect("one splits");
    let page = machine.investigate(run.clone());
    let [shrunk, original] = [0, 1].map(|at| page.runs[at].events.last().expect("it has events").step);
    assert!(
        shrunk < 280 && shrunk < original / 4 && page.runs[0].about.contains("3 nodes"),
        "{}",
        page.runs[0].about
    );
    assert_eq!(page.html(), machine.investigate(run).html());
}
