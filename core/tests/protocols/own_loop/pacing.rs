//! A leader paces its commands until a learner votes, and for no other learner.

use super::{IDS, write};
use quorate::driver::{BlockingDriver, MemoryStore};
use quorate::raft::{self, MemberRole, WantedMember, WantedRole};
use quorate::space::Heap;
use quorate::{DurableMachine, Instant, NodeId, Raft};

/// The log never fills, so only the learner's first snapshot is sent.
type Log = Raft<u64, Heap<4, 4_096, 64>, String>;

const LEARNER: NodeId = IDS[2];
/// A tick takes 10 ms, and clients offer one command in each.
const TICKS: u64 = 3_000;
/// The link to the learner changes at this tick.
const FAULT_TICK: u64 = 1_000;

#[derive(Clone, Copy)]
enum Link {
    /// One message with entries arrives in this many ticks. Other messages all arrive.
    Slow(u64),
    DropsEntries,
    Silent,
}

/// Takes fewer entries than clients offer, and more than the minimum rate of 64 in 1.25 s.
const SLOW: Link = Link::Slow(4);

struct Run {
    is_voter: bool,
    /// The ticks at which the leader has refused a command.
    refusals: Vec<u64>,
}

/// Two voters get a learner on a slow link, which later becomes `link`. The leader is asked for `wanted` at
/// each tick.
fn run(link: Link, wanted: impl Fn(u64) -> WantedRole) -> Run {
    let mut nodes = IDS.map(start);
    let mut in_flight = Vec::<(NodeId, NodeId, Vec<u8>)>::new();
    let mut entries_tick = 0;
    let mut refusals = Vec::new();

    for tick in 0..TICKS {
        let now = Instant::from_micros(tick * 10_000);
        let link = if tick < FAULT_TICK { SLOW } else { link };
        in_flight.retain(|(_, to, bytes)| *to != LEARNER || link.passes(bytes, tick, &mut entries_tick));

        let arrived = std::mem::take(&mut in_flight);
        for (id, driver) in IDS.into_iter().zip(&mut nodes) {
            for (from, _, bytes) in arrived.iter().filter(|(_, to, _)| *to == id) {
                driver.receive(now, *from, bytes).unwrap();
            }

            let is_leader = driver.machine().status().role == raft::Role::Leader;
            if is_leader {
                let member = WantedMember { id: LEARNER, role: wanted(tick) };
                driver.machine_mut(now).change_towards(now, &[member]).unwrap();
            }
            if !write(driver, now, 1, 1) && is_leader {
                refusals.push(tick);
            }
            driver.step(now, |to, bytes: &[u8]| in_flight.push((id, to, bytes.to_vec())), |_| {}).unwrap();
        }
    }

    let voter = raft::Member { id: LEARNER, role: MemberRole::Voter };
    Run { is_voter: nodes[0].machine().members().contains(&voter), refusals }
}

fn start(id: NodeId) -> BlockingDriver<Log> {
    let config = if id == LEARNER { raft::Config::joining(id) } else { raft::Config::new(id, &IDS[..2]) };
    let config = raft::Config { append_bytes: 64, inflight_bytes: 64, ..config };
    BlockingDriver::start(&config, MemoryStore::default(), 1, Instant::default()).unwrap()
}

impl Link {
    fn passes(self, bytes: &[u8], tick: u64, entries_tick: &mut u64) -> bool {
        let has_entries = matches!(
            Log::decode_message(bytes),
            Ok(raft::Message::AppendEntries { entries, .. }) if !entries.is_empty()
        );

        match self {
            Self::Slow(ticks) if has_entries && tick >= *entries_tick + ticks => {
                *entries_tick = tick;
                true
            }
            Self::Slow(_) | Self::DropsEntries => !has_entries,
            Self::Silent => false,
        }
    }
}

impl Run {
    fn refusals_since(&self, tick: u64) -> usize {
        self.refusals.iter().filter(|&&refused| refused >= tick).count()
    }
}

/// Asks for the promotion from this tick on, when the learner is far behind.
fn promote_at(first_tick: u64) -> impl Fn(u64) -> WantedRole {
    move |tick| if tick >= first_tick { WantedRole::Voter } else { WantedRole::Learner }
}

#[test]
fn slow_learner_is_promoted_under_steady_writes() {
    let run = run(SLOW, promote_at(500));

    assert!(run.is_voter);
    assert_eq!(run.refusals_since(TICKS - 500), 0);
}

#[test]
fn commands_keep_a_minimum_rate_while_a_learner_catches_up() {
    let run = run(Link::Slow(100), promote_at(FAULT_TICK));
    let pauses = run.refusals.chunk_by(|tick, next| tick + 1 == *next);

    assert!(!run.is_voter && run.refusals_since(TICKS - 500) > 0);
    assert!(pauses.map(<[u64]>::len).all(|ticks| ticks < 135));
}

#[test]
fn no_command_waits_for_a_permanent_learner() {
    assert_eq!(run(SLOW, |_| WantedRole::Learner).refusals_since(500), 0);
}

#[test]
fn no_command_waits_for_a_silent_learner() {
    assert_eq!(run(Link::Silent, promote_at(FAULT_TICK + 500)).refusals_since(500), 0);
}

#[test]
fn commands_stop_waiting_for_a_learner_that_stores_nothing() {
    for link in [Link::Silent, Link::DropsEntries] {
        let run = run(link, promote_at(FAULT_TICK - 200));

        assert!(run.refusals_since(FAULT_TICK - 200) > 0);
        assert_eq!(run.refusals_since(FAULT_TICK + 300), 0);
    }
}

#[test]
fn commands_stop_waiting_once_nobody_asks_for_the_promotion() {
    let run =
        run(SLOW, |tick| if (800..1_000).contains(&tick) { WantedRole::Voter } else { WantedRole::Learner });

    assert!(!run.is_voter && run.refusals_since(800) > 0);
    assert_eq!(run.refusals_since(1_300), 0);
}
