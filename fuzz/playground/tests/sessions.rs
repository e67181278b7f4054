//! Replays, stories and pictures. `fuzz/e2e/playground` opens the pages in a browser.

use quorate::NodeId;
use quorate_playground::Replay;
use quorate_sim::{Happening, Script};
use serde_json::json;
use std::path::Path;

#[test]
fn stories_happen_as_they_are_told_and_survive_their_link() {
    for story in quorate_playground::stories() {
        let last = story.captions.last().expect("it has captions").step;
        let linked: Replay = story.replay.to_string().parse().expect("its link is valid");
        assert_eq!(linked.play(last).events, story.events(), "{}", story.title);
        assert!(
            (5..=10).contains(&story.captions.len()) && story.captions.is_sorted_by(|a, b| a.step < b.step),
            "{}",
            story.title
        );
    }
}

#[test]
fn node_wakes_when_its_drawn_timer_ends() {
    let played =
        "machine=raft&nodes=3&actions=9:wake:3,50:crash:2".parse::<Replay>().expect("it is valid").play(90);
    let json = serde_json::to_value(&played).expect("all keys are texts");
    let cues = json["cues"].as_array().expect("a list");
    let wakes = Vec::from_iter(played.events.iter().filter(|event| event.what == Happening::Wake));
    assert!(wakes.len() > 3);
    for wake in wakes {
        let owner = format!("n{}", wake.node);
        let timer = cues
            .iter()
            .rfind(|cue| cue[0].as_u64() < Some(wake.step) && cue[2]["owner"] == owner)
            .expect("the node has a timer");
        let [set, left] = [&timer[1], &timer[2]["left_micros"]].map(|time| time.as_u64().expect("a time"));
        // A timer that is due at once takes a microsecond.
        assert_eq!(set + left.max(1), wake.micros, "{wake}");
    }
}

#[test]
fn calls_of_a_client_are_drawn_to_its_node_and_restart_its_lease() {
    let address = "machine=lock&nodes=3&actions=50:A-locks:2,110:A-renews:3,150:A-unlocks:1";
    let played = address.parse::<Replay>().expect("it is valid").play(220);
    let json = serde_json::to_value(played).expect("all keys are texts");
    let cues = json["cues"].as_array().expect("a list").iter().map(|cue| cue[2].clone());
    let call = |from, to, text| json!({ "kind": "call", "from": from, "to": to, "text": text });
    let lease = |micros| json!({ "kind": "timer", "owner": "client A", "left_micros": micros });
    assert_eq!(
        Vec::from_iter(cues.filter(|cue| cue["kind"] == "call" || cue["owner"] == "client A")),
        [
            call("client A", "n2", "lock"),
            lease(Some(3_000_000)),
            call("n2", "client A", "token 4 ✓"),
            call("client A", "n3", "renew"),
            lease(Some(3_000_000)),
            call("n3", "client A", "renewed ✓"),
            call("client A", "n1", "unlock"),
            lease(None),
        ]
    );
}

/// As the playground has printed it.
#[test]
fn copied_script_takes_the_steps_of_its_replay() {
    use quorate_workloads::*;
    let played = "machine=raft&nodes=3&actions=41:write:2,42:lose:15,50:crash:2"
        .parse::<Replay>()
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
        played.test.lines().skip(5).all(|line| include_str!("sessions.rs").contains(line)),
        "{}",
        played.test
    );
}

fn assert_no_violation(address: &str) {
    let events = address.parse::<Replay>().expect("it is valid").play(130).events;
    let violation = events.iter().find(|event| matches!(event.what, Happening::Violation { .. }));
    assert!(violation.is_none(), "{address}: {violation:?}");
}

#[test]
fn stalled_leader_with_timers_of_an_hour_is_not_late() {
    assert_no_violation(
        "machine=raft-by-hand&nodes=3&actions=1:delay:2,12:wake:2,23:delay:2,32:pause:2,39:isolate:2,\
         48:resume:2,49:lose:2,64:hold_syncs:3,69:hold_syncs:2,75:read:3,85:resume:1,95:write:2",
    );
}

quorate_support::quickcheck! {
    #[ignore = "slow: .ci/deep runs it"]
    fn any_actions_are_played_without_a_violation(machine: u8, actions: Vec<(u8, u8, u8)>) -> bool {
        let verbs = [
            "crash", "restart", "pause", "resume", "isolate", "heal", "split", "wake", "hold_syncs",
            "release_syncs", "lose", "delay", "duplicate",
        ];
        let machines =
            ["raft", "raft-by-hand", "lock", "saga", "commit", "register", "mutex", "swim", "counters"];
        let machine = machines[usize::from(machine) % machines.len()];
        let address = format!("machine={machine}&nodes=3");
        let verbs = [&verbs, address.parse::<Replay>().expect("it needs no seed").play(0).requests].concat();
        let action = |(at, (gap, verb, node)): (usize, &(u8, u8, u8))| {
            let verb = verbs[usize::from(*verb) % verbs.len()];
            format!("{}:{verb}:{},", 1 + 8 * at + usize::from(gap % 8), 1 + node % 3)
        };
        let actions = String::from_iter(actions.iter().take(12).enumerate().map(action));
        assert_no_violation(&format!("{address}&actions={actions}"));
        true
    }
}

#[test]
fn pictures_are_current_and_each_is_on_a_page() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let pictures = quorate_playground::pictures();
    for (name, svg) in &pictures {
        let stored = std::fs::read_to_string(docs.join(format!("pictures/{name}.svg"))).unwrap_or_default();
        assert!(
            stored == *svg,
            "{name}.svg is stale: run `cargo run -p quorate-sim-cli -- pictures`, and look at it"
        );
    }
    let pages = docs.join("protocols/reference").read_dir().expect("the folder");
    let read = |page: std::io::Result<std::fs::DirEntry>| std::fs::read_to_string(page?.path());
    let text = pages.map(read).collect::<Result<String, _>>().expect("each is a page");
    for (name, _) in &pictures {
        assert!(text.contains(&format!("/pictures/{name}.svg)")), "no page shows {name}.svg");
    }
}
