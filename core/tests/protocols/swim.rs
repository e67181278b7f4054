//! SWIM: which members notice what, and when.

#[path = "../support/fleet.rs"]
mod fleet;

use crate::driver::disk::Disk;
use crate::driver::{Driver, Envelope, node};
use fleet::Fleet;
use quorate::codec::Malformed;
use quorate::space::{Fixed, Heap};
use quorate::swim::{Config, Event, Incarnation, Leave, Message, MessageKind, Probe, Status, Swim, Update};
use quorate::{
    Batch, ClusterId, DurableMachine, Input, Instant, Machine, NodeId, Output, RestoreError, StoredState,
};
use quorate_support::quickcheck;
use std::time::Duration;

type Inline = Fixed<2, 1, 1, 16>;
type Member = Swim<Inline, 16>;

/// The name in the default settings.
const FLEET: ClusterId = ClusterId::new(0);

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A fleet whose members know each other.
fn complete_fleet(count: u64) -> Fleet<Inline, 16> {
    let mut fleet = Fleet::new(count);
    assert!(fleet.run_until(seconds(10), Fleet::is_complete).is_some(), "one contact is enough to join");
    fleet.advance(seconds(10));
    fleet.sent.clear();
    take_events(&mut fleet);
    fleet
}

fn accusers(sent: &[Envelope]) -> Vec<NodeId> {
    let mut accusers = Vec::new();
    for sent in sent {
        sent.decode::<Member>().updates.for_each(|update| accusers.extend(update.accuser));
    }
    accusers
}

/// Takes the events of all members.
fn take_events<S: quorate::Space>(fleet: &mut Fleet<S, 16>) -> Vec<Event> {
    fleet.hosts.values_mut().flat_map(|host| host.app.drain(..)).collect()
}

fn claim(member: u64, starts: u32, refutations: u32, status: Status) -> Update {
    Update { member: node(member), incarnation: Incarnation { starts, refutations }, status, accuser: None }
}

fn suspicion(member: u64, accuser: u64) -> Update {
    Update { accuser: Some(node(accuser)), ..claim(member, 1, 0, Status::Suspect) }
}

/// Member 1, with a durable start.
fn member_one() -> Member {
    let mut member =
        Member::new(Config::new(node(1), &[]), 0, 1, Instant::default()).expect("valid settings");
    let Some(Output::Save(write)) = member.poll() else { panic!("a start is saved") };
    let receipt = write.commit(|_| Ok::<_, ()>(())).expect("this disk never fails");
    member.handle(Instant::default(), Input::Saved(receipt));
    member
}

fn tell(member: &mut Member, now: Instant, from: u64, kind: MessageKind, updates: &[Update]) {
    let message = Message { fleet: FLEET, kind, updates: Batch::from_slice(updates) };
    member.handle(now, Input::Message { from: node(from), message });
}

/// Wakes the member, and answers its probe.
fn wake_and_answer(member: &mut Member, now: Instant) {
    member.handle(now, Input::Wake);
    let mut probed = Vec::new();
    while let Some(output) = member.poll() {
        if let Output::Send { to, message: Message { kind: MessageKind::Ping(probe), .. } } = output {
            probed.push((to, probe));
        }
    }
    probed.into_iter().for_each(|(to, probe)| tell(member, now, to.get(), MessageKind::Ack(probe), &[]));
}

fn status(member: &Member, id: u64) -> Option<Status> {
    member.member(node(id)).map(|member| member.status)
}

#[test]
fn stopped_member_is_noticed_by_all() {
    let mut fleet = complete_fleet(8);
    fleet.crash(3);
    let is_dead = |fleet: &Fleet<_, 16>| fleet.opinions(3).iter().all(|status| *status == Some(Status::Dead));
    // At most a round of 8 probes, and 29 seconds to refute.
    let took = fleet.run_until(seconds(37), is_dead).expect("all notice");
    assert!(took > seconds(4), "there is time to refute a suspicion");
    fleet.advance(seconds(60));
    assert!(is_dead(&fleet) && fleet.is_complete());
}

#[test]
fn member_is_alive_after_a_restart() {
    let mut fleet = complete_fleet(5);
    fleet.crash(3);
    fleet.advance(seconds(40));
    fleet.restart(3);
    assert!(fleet.run_until(seconds(5), Fleet::is_complete).is_some());
    let last = take_events(&mut fleet).into_iter().rfind(|event| event.member == node(3)).expect("an event");
    let incarnation = Incarnation { starts: 2, refutations: 0 };
    assert_eq!(last, Event { member: node(3), incarnation, status: Status::Alive });
}

/// A fleet that member 3 has left. The gossip has ended without reaching member 1.
fn fleet_with_a_missed_departure() -> Fleet<Inline, 16> {
    let mut fleet = complete_fleet(8);
    fleet.lose(|sent| sent.to == 1);
    let now = fleet.now;
    let Ok(()) = fleet.node_mut(3).request(now, Leave);
    fleet.drain(3);
    fleet.advance(Duration::from_millis(900));
    fleet.crash(3);
    fleet.heal();

    assert_eq!(status(fleet.node(1), 3), Some(Status::Alive));
    fleet
}

#[test]
fn member_that_has_missed_a_departure_waits_for_no_suspicion() {
    for belief in [claim(3, 1, 0, Status::Alive), suspicion(3, 1)] {
        let mut fleet = fleet_with_a_missed_departure();
        let now = fleet.now;
        tell(fleet.node_mut(1), now, 2, MessageKind::Gossip, &[belief]);

        // A suspicion lasts for at least four seconds.
        fleet.advance(seconds(3));
        assert_eq!(fleet.opinions(3), [Some(Status::Dead); 7], "{belief:?}");
    }
}

#[test]
fn member_that_has_left_can_return() {
    let mut fleet = fleet_with_a_missed_departure();
    fleet.restart(3);
    fleet.advance(seconds(30));

    assert!(fleet.is_complete());
    assert_eq!(fleet.node(3).incarnation(), Incarnation { starts: 2, refutations: 0 });
}

#[test]
fn halves_of_a_partition_find_each_other_again() {
    let mut fleet = complete_fleet(6);
    fleet.lose(|sent| sent.from / 4 != sent.to / 4);
    fleet.advance(seconds(120));
    assert!(fleet.opinions(6)[..3].iter().all(|status| *status == Some(Status::Dead)));
    fleet.heal();
    assert!(fleet.run_until(seconds(60), Fleet::is_complete).is_some());
}

#[test]
fn partition_heals_after_the_sides_have_forgotten_each_other() {
    let mut fleet = complete_fleet(6);
    // The only contact is gone.
    fleet.crash(1);
    fleet.lose(|sent| sent.from / 4 != sent.to / 4);
    fleet.advance(seconds(2_000));
    assert_eq!(fleet.opinions(6)[..2], [None; 2]);
    assert_eq!(fleet.opinions(2)[1..], [None; 3]);
    fleet.heal();
    assert!(fleet.run_until(seconds(10), Fleet::is_complete).is_some());
}

#[test]
fn healed_partition_kills_nobody() {
    let mut fleet = complete_fleet(14);
    fleet.lose(|sent| sent.from % 2 != sent.to % 2);
    fleet.advance(seconds(200));
    take_events(&mut fleet);
    fleet.heal();
    fleet.advance(seconds(10));
    assert!(fleet.is_complete());
    assert!(take_events(&mut fleet).iter().all(|event| event.status != Status::Dead));
}

#[test]
fn stale_gossip_does_not_bring_back_a_forgotten_member() {
    let mut fleet = complete_fleet(6);
    fleet.host(6).is_paused = true;
    fleet.crash(5);
    fleet.advance(seconds(2_000));
    assert_eq!(fleet.opinions(5), [None, None, None, None, Some(Status::Alive)]);
    fleet.host(6).is_paused = false;
    fleet.advance(seconds(80));
    assert_eq!(fleet.opinions(5), [None, None, None, None, Some(Status::Dead)]);
    // The member itself comes back, with an empty disk.
    fleet.host(5).disk = Disk::default();
    fleet.restart(5);
    assert!(fleet.run_until(seconds(10), Fleet::is_complete).is_some());
}

#[test]
fn search_prefers_the_latest_dead() {
    let mut member = member_one();
    let alive = (2..=16).map(|id| claim(id, 1, 0, Status::Alive));
    let claims = Vec::from_iter(alive.chain((2..=16).rev().map(|id| claim(id, 1, 0, Status::Dead))));
    tell(&mut member, Instant::default(), 2, MessageKind::Gossip, &claims);
    let mut pings = [0; 17];
    for second in 1..=1_000 {
        member.handle(Instant::default().after(seconds(second)), Input::Wake);
        while let Some(output) = member.poll() {
            if let Output::Send { to, .. } = output {
                pings[to.get() as usize] += 1;
            }
        }
    }
    assert!(pings[2] > 300 && !pings[2..].contains(&0), "{pings:?}");
}

#[test]
fn message_of_another_fleet_is_dropped_and_reported() {
    let (mut member, fleet) = (member_one(), ClusterId::new(9));
    let (kind, updates) =
        (MessageKind::Ping(Probe { prober: node(2), number: 1 }), [claim(2, 1, 0, Status::Alive)]);
    let message = Message { fleet, kind, updates: Batch::from_slice(&updates) };
    member.handle(Instant::default(), Input::Message { from: node(2), message });
    assert!(member.poll().is_none());
    let counters = member.counters();
    assert_eq!((counters.foreign_messages, counters.last_foreign_sender), (1, Some((node(2), fleet))));
}

#[test]
fn broken_link_between_two_members_raises_no_suspicion() {
    let mut fleet = complete_fleet(5);
    fleet.lose(|sent| sent.is_between(1, 2));
    fleet.advance(seconds(60));
    assert_eq!(accusers(&fleet.sent), []);
}

#[test]
fn member_that_stood_still_accuses_nobody() {
    let mut fleet = complete_fleet(5);
    for tenths in 1..20 {
        fleet.advance(Duration::from_millis(100));
        // Its messages wait, also the answer to a probe. It is woken before it reads them.
        fleet.lose(|sent| sent.to == 2);
        fleet.expire(2);
        fleet.host(2).is_paused = true;
        fleet.advance(Duration::from_millis(700 * tenths));
        fleet.host(2).is_paused = false;
        fleet.wake(2);
        fleet.heal();
        fleet.in_flight.append(&mut fleet.lost);
    }
    fleet.advance(seconds(30));
    assert!(!accusers(&fleet.sent).contains(&node(2)));
    assert!(fleet.is_complete());
}

#[test]
fn refutation_counts_although_it_is_read_after_a_pause() {
    let (mut member, start) = (member_one(), Instant::default());
    let known: Vec<Update> = (2..6).map(|id| claim(id, 1, 0, Status::Alive)).collect();
    tell(&mut member, start, 2, MessageKind::Gossip, &known);
    tell(&mut member, start, 3, MessageKind::Gossip, &[suspicion(2, 3)]);
    let later = start.after(seconds(100));
    member.handle(later, Input::Wake);
    assert_eq!(status(&member, 2), Some(Status::Suspect));
    tell(&mut member, later, 2, MessageKind::Gossip, &[claim(2, 1, 1, Status::Alive)]);
    assert_eq!(status(&member, 2), Some(Status::Alive));
}

#[test]
fn member_that_nobody_answers_suspects_itself_first() {
    let mut fleet = complete_fleet(5);
    fleet.lose(|sent| sent.from == 2 || sent.to == 2);
    fleet.advance(seconds(10));
    assert!(!accusers(&fleet.sent).contains(&node(2)));
    fleet.advance(seconds(120));
    assert!(accusers(&fleet.sent).contains(&node(2)), "the others may all have stopped");
}

#[test]
fn suspected_member_learns_it_first_and_refutes() {
    let (mut member, now) = (member_one(), Instant::default());
    tell(&mut member, now, 2, MessageKind::Gossip, &[claim(2, 1, 0, Status::Alive), suspicion(1, 3)]);
    assert_eq!(member.incarnation(), Incarnation { starts: 1, refutations: 1 });

    let others: Vec<Update> = (3..12).map(|id| claim(id, 1, 0, Status::Alive)).collect();
    tell(&mut member, now, 2, MessageKind::Gossip, &others);
    tell(&mut member, now, 2, MessageKind::Gossip, &[suspicion(9, 3)]);
    tell(&mut member, now, 9, MessageKind::Ping(Probe { prober: node(9), number: 1 }), &[]);
    let answer = std::iter::from_fn(|| match member.poll()? {
        Output::Send { to, message } => Some((to == node(9)).then(|| {
            let mut updates = Vec::new();
            message.updates.for_each(|update| updates.push(*update));
            updates
        })),
        Output::Snapshot(_) => unreachable!("this protocol has no snapshots"),
        Output::Save(_) | Output::Event(_) => Some(None),
    });
    let updates = answer.flatten().next().expect("an answer");
    assert_eq!(updates[..2], [claim(1, 1, 1, Status::Alive), suspicion(9, 3)]);
}

#[test]
fn independent_accusers_shorten_the_time_to_refute() {
    let times = [1, 2, 3].map(|accusers| {
        let (mut member, start) = (member_one(), Instant::default());
        let known: Vec<Update> = (2..6).map(|id| claim(id, 1, 0, Status::Alive)).collect();
        tell(&mut member, start, 2, MessageKind::Gossip, &known);
        // The same accuser does not count twice.
        for accuser in (3..3 + accusers).chain([3]) {
            tell(&mut member, start, 2, MessageKind::Gossip, &[suspicion(2, accuser)]);
        }
        let millis = (0..60_000).step_by(100).find(|millis| {
            wake_and_answer(&mut member, Instant::from_micros(millis * 1_000));
            status(&member, 2) == Some(Status::Dead)
        });
        millis.expect("the member counts as dead in the end") / 1_000
    });
    assert_eq!(times, [24, 11, 4]);
}

#[test]
fn late_answer_to_an_earlier_probe_does_not_count() {
    let mut member = member_one();
    tell(&mut member, Instant::default(), 2, MessageKind::Gossip, &[claim(2, 1, 0, Status::Alive)]);
    for tenths in 0..40 {
        let now = Instant::from_micros(tenths * 100_000);
        member.handle(now, Input::Wake);
        tell(&mut member, now, 2, MessageKind::Ack(Probe { prober: node(1), number: 1 }), &[]);
    }
    assert_eq!(status(&member, 2), Some(Status::Suspect));
}

#[test]
fn start_is_durable_before_others_learn_of_it() {
    let mut member = Member::new(Config::new(node(1), &[node(2)]), 7, 1, Instant::default()).expect("valid");
    let Some(Output::Save(write)) = member.poll() else { panic!("a start is saved") };
    let ((_, starts), pending) = write.split();
    assert_eq!(starts, 8);
    let ping = MessageKind::Ping(Probe { prober: node(2), number: 1 });
    tell(&mut member, Instant::default(), 2, ping, &[]);
    assert!(member.poll().is_none());
    member.handle(Instant::default(), Input::Saved(pending.assert_durable()));
    assert!(matches!(member.poll(), Some(Output::Send { .. })));
}

#[test]
fn member_that_lost_its_record_starts_above_its_last_start() {
    let mut member = member_one();
    let ping = MessageKind::Ping(Probe { prober: node(2), number: 1 });
    tell(&mut member, Instant::default(), 2, ping, &[claim(1, 50, 3, Status::Dead)]);
    let Some(Output::Save(write)) = member.poll() else { panic!("the number of starts is saved") };
    let ((_, starts), pending) = write.split();
    assert_eq!((starts, member.incarnation()), (51, Incarnation { starts: 51, refutations: 0 }));
    assert!(member.poll().is_none(), "others learn of it after it is durable");
    member.handle(Instant::default(), Input::Saved(pending.assert_durable()));
    assert!(matches!(member.poll(), Some(Output::Send { .. })));
}

#[test]
fn full_table_replaces_dead_members_only() {
    let (mut member, now) = (member_one(), Instant::default());
    let known: Vec<Update> = (2..=16).map(|id| claim(id, 1, 0, Status::Alive)).collect();
    tell(&mut member, now, 2, MessageKind::Gossip, &known);
    tell(&mut member, now, 2, MessageKind::Gossip, &[claim(17, 1, 0, Status::Alive)]);
    assert_eq!((status(&member, 17), member.counters().table_full), (None, 1));
    let exchange = [claim(5, 1, 0, Status::Dead), claim(17, 1, 0, Status::Alive)];
    tell(&mut member, now, 2, MessageKind::Gossip, &exchange);
    assert_eq!((status(&member, 17), status(&member, 5)), (Some(Status::Alive), None));
}

#[test]
fn irrefutable_claims_are_dropped_and_counted() {
    let (mut member, now) = (member_one(), Instant::default());
    tell(&mut member, now, 2, MessageKind::Gossip, &[claim(1, 9, u32::MAX, Status::Dead)]);
    assert_eq!(member.incarnation(), Incarnation { starts: 1, refutations: 0 });
    tell(&mut member, now, 1, MessageKind::Gossip, &[]);
    tell(&mut member, now, 2, MessageKind::Ack(Probe { prober: node(99), number: 1 }), &[]);
    assert_eq!(member.counters().invalid_messages, 3);
}

#[test]
fn both_spaces_give_the_same_run() {
    let mut inline = Fleet::<Inline, 16>::new(7);
    let mut heap = Fleet::<Heap<2, 1, 1, 16>, 16>::new(7);
    inline.advance(seconds(30));
    heap.advance(seconds(30));
    assert!(inline.sent == heap.sent && take_events(&mut inline) == take_events(&mut heap));
}

#[test]
fn invalid_settings_are_refused() {
    let valid = Config::<Inline>::new(node(1), &[node(2)]);
    let invalid = [
        Config { probe_interval: valid.probe_timeout, ..valid.clone() },
        Config { gossip_interval: Duration::ZERO, ..valid.clone() },
        Config { message_bytes: 80, ..valid.clone() },
        Config { id: node(2), ..valid },
    ];
    for config in invalid {
        let refused = Member::new(config, 0, 1, Instant::default());
        assert!(matches!(refused, Err(RestoreError::InvalidSettings(_))));
    }
}

fn any_status(number: u8) -> Status {
    [Status::Alive, Status::Suspect, Status::Dead][usize::from(number % 3)]
}

quickcheck! {
    /// The fleet agrees in the end only if the order of claims does not matter.
    fn members_agree_in_whatever_order_they_hear_claims(claims: Vec<(u8, u8, u8)>) -> bool {
        let mut claims: Vec<Update> = claims
            .into_iter()
            .map(|(starts, refutations, status)| {
                claim(2, u32::from(starts % 3), u32::from(refutations % 3), any_status(status))
            })
            .collect();
        claims.push(claim(2, 0, 0, Status::Alive));
        let [there, back] = [false, true].map(|is_reversed| {
            if is_reversed {
                claims.reverse();
            }
            let mut member = member_one();
            tell(&mut member, Instant::default(), 3, MessageKind::Gossip, &[claim(2, 0, 0, Status::Alive)]);
            claims
                .iter()
                .for_each(|claim| tell(&mut member, Instant::default(), 3, MessageKind::Gossip, &[*claim]));
            member.member(node(2)).map(|member| (member.incarnation, member.status))
        });
        there == back
    }

    fn messages_do_not_exceed_their_limit(ids: Vec<u64>, limit: u8) -> bool {
        let limit = 103 + usize::from(limit);
        let config = Config { message_bytes: limit, ..Config::new(node(u64::MAX), &[]) };
        let mut driver = Driver::<Member>::default();
        driver.host(1).machine = Member::new(config, u32::MAX - 1, 1, Instant::default()).ok();
        driver.drain(1);
        for id in ids.into_iter().chain([1]).filter(|&id| id != u64::MAX) {
            let target = node(u64::MAX - 1);
            let probe = Probe { prober: node(id), number: u32::MAX };
            let updates = [claim(id, u32::MAX, 300, Status::Alive), suspicion(id, u64::MAX)];
            let kind = MessageKind::PingRequest { probe, target };
            tell(driver.node_mut(1), Instant::default(), id, kind, &updates);
        }
        driver.poll(1);
        let fits = |sent: &Envelope| sent.bytes.len() <= limit && !sent.decode::<Member>().updates.is_empty();
        !driver.sent.is_empty() && driver.sent.iter().all(fits)
    }

    fn damaged_messages_are_harmless(bytes: Vec<u8>, from: u8) -> bool {
        let mut member = member_one();
        if let Ok(message) = Member::decode_message(&bytes) {
            member.handle(Instant::default(), Input::Message { from: node(from.into()), message });
            while member.poll().is_some() {}
        }
        member.members()[0].status == Status::Alive
    }
}

/// Golden bytes, as in `docs/internals/reference/wire-format.md` and
/// `docs/internals/reference/record-formats.md`. A change needs a new `codec::VERSION`.
#[test]
fn encoding_is_stable() {
    let probe = Probe { prober: node(300), number: 7 };
    let kinds: [(MessageKind, &[u8]); 5] = [
        (MessageKind::Ping(probe), &[0, 0xAC, 2, 7]),
        (MessageKind::Ack(probe), &[1, 0xAC, 2, 7]),
        (MessageKind::PingRequest { probe, target: node(4) }, &[2, 0xAC, 2, 7, 4]),
        (MessageKind::Relaying { number: 7 }, &[3, 7]),
        (MessageKind::Gossip, &[4]),
    ];
    let updates = [claim(4, 2, 1, Status::Alive), suspicion(5, 300), claim(6, 1, 0, Status::Dead)];
    let golden_updates = [3, 4, 2, 1, 0, 0, 5, 1, 0, 1, 1, 0xAC, 2, 6, 1, 0, 2, 0];
    for (kind, golden) in kinds {
        let (golden, mut bytes) = ([&[9], golden, &golden_updates].concat(), Vec::new());
        let message = Message { fleet: ClusterId::new(9), kind, updates: Batch::from_slice(&updates) };
        Member::encode_message(&message, &mut bytes).expect("a vector grows");
        assert_eq!(bytes, golden);
        let decoded = Member::decode_message(&golden).expect("a message");
        assert_eq!((decoded.kind, decoded.updates.len()), (kind, 3));
        assert_eq!(Member::decode_message(&[&golden[..], &[0]].concat()).err(), Some(Malformed::Trailing));
    }

    let mut record = Vec::new();
    Member::encode_record(&(quorate::StoreOwner::new(node(1), &[]), 300), &mut record)
        .expect("a vector grows");
    assert_eq!(record, [2, 1, 0, 0xAC, 2]);
    let restore = |record: &[u8]| {
        let stored = StoredState { records: [record].into_iter(), snapshots: &[] };
        <Member as DurableMachine>::restore(&Config::new(node(1), &[]), 7, Instant::default(), stored)
    };
    assert_eq!(restore(&record).expect("a record").incarnation().starts, 301);
    assert_eq!(restore(&[1, 5]).err(), Some(RestoreError::Malformed(Malformed::Version(1))));
}
