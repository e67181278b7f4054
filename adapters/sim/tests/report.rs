//! Traces, shrinking, pages, stories and pictures. `e2e/run.py` opens the pages in a browser.

#[path = "../examples/simulated_register.rs"]
mod register;

use quorate::NodeId;
use quorate_sim::playground::{self, Session};
use quorate_sim::workloads::{MACHINES, SimulatedMachine};
use quorate_sim::{Happening, Script, Simulation, read_trace, write_trace};
use register::{Register, RegisterWorkload};
use std::path::Path;

fn panic_of(run: impl FnOnce() + std::panic::UnwindSafe) -> String {
    let panic = std::panic::catch_unwind(run).expect_err("it panics");
    panic.downcast_ref::<String>().expect("with a text").clone()
}

#[test]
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
    write_trace(&events, &mut bytes).expect("a vector has room");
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

#[test]
fn failing_test_prints_the_invariant_its_page_and_how_to_repeat_it() {
    let text = panic_of(|| quorate_sim::simulate::<Register, _>(0..20, 5, |_| RegisterWorkload::of(true)));
    for part in ["violated: ", "shrunk: 3 nodes", "repeat: QUORATE_SEED=", "let simulation = Simulation::"] {
        assert!(text.contains(part), "{text}");
    }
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

#[test]
fn stories_happen_as_they_are_told_and_survive_their_link() {
    for story in playground::stories() {
        let (last, _) = story.captions.last().expect("it has captions");
        let linked: Session = story.session.to_string().parse().expect("its link is valid");
        assert_eq!(linked.play(*last).events, story.events(), "{}", story.title);
        assert!(
            (5..=10).contains(&story.captions.len()) && story.captions.is_sorted_by(|a, b| a.0 < b.0),
            "{}",
            story.title
        );
    }
}

/// As the playground has printed it.
#[test]
fn copied_script_takes_the_steps_of_its_session() {
    use quorate_sim::workloads::*;
    let played = "machine=raft&nodes=3&actions=41:write:2,42:lose:15,50:crash:2"
        .parse::<Session>()
        .expect("it is valid")
        .play(90);
    let workload = |_| raft::Proposals::scripted();
    let mut script = Script::<raft::Machine, _>::new(3, workload(0));
    script.run_to_step(40);
    script.ask(NodeId::new(2), "write");
    script.lose(15);
    script.run_to_step(49);
    script.crash(NodeId::new(2));
    script.run_to_step(90);
    assert_eq!(format!("{:016x}", script.report().digest), played.digest);
    assert!(
        played.test.lines().skip(4).all(|line| include_str!("report.rs").contains(line)),
        "{}",
        played.test
    );
}

quickcheck::quickcheck! {
    fn any_actions_are_played_without_a_violation(machine: u8, actions: Vec<(u8, u8, u8)>) -> bool {
        let verbs = ["crash", "restart", "pause", "resume", "isolate", "heal", "split", "wake", "hold_syncs", "release_syncs", "lose", "delay", "duplicate"];
        let machine = ["raft", "raft-by-hand", "lock", "saga", "commit", "register", "mutex", "swim", "counters"][usize::from(machine % 9)];
        let address = format!("machine={machine}&nodes=3");
        let verbs = [&verbs, address.parse::<Session>().expect("it is calm").play(0).requests].concat();
        let action = |(at, (gap, verb, node)): (usize, &(u8, u8, u8))| {
            format!("{}:{}:{},", 1 + 8 * at + usize::from(gap % 8), verbs[usize::from(*verb) % verbs.len()], 1 + node % 3)
        };
        let address = format!("{address}&actions={}", String::from_iter(actions.iter().take(12).enumerate().map(action)));
        let events = address.parse::<Session>().expect("it is valid").play(130).events;
        let violation = events.iter().find(|event| matches!(event.what, Happening::Violation { .. }));
        assert!(violation.is_none(), "{address}: {violation:?}");
        true
    }
}

#[test]
fn pictures_are_current_and_each_protocol_has_one() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let pictures = playground::pictures();
    for (name, svg) in &pictures {
        let stored = std::fs::read_to_string(docs.join(format!("pictures/{name}.svg"))).unwrap_or_default();
        assert!(
            stored == *svg,
            "{name}.svg is stale: run `cargo run -p quorate-sim-cli -- pictures`, and look at it"
        );
    }
    for page in
        docs.join("protocols").read_dir().expect("the folder").map(|entry| entry.expect("a page").path())
    {
        let (name, text) =
            (page.file_stem().expect("a name").display(), std::fs::read_to_string(&page).expect("text"));
        assert!(text.contains(&format!("(../pictures/{name}.svg)")), "{name}.md lacks its picture");
    }
}
