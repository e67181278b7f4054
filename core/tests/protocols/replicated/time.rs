//! Cluster time across changes of leader.

use super::*;
use quorate::LimitsHash;
use quorate::WallTime;

#[test]
fn cluster_time_advances_on_every_node() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(10))));
    cluster.advance(Duration::from_secs(8));
    assert!(cluster.hosts.values().all(|host| host.app.notifications.is_empty()));
    cluster.advance(Duration::from_secs(3));
    let notifications: Vec<_> = cluster.hosts.values().map(|host| host.app.notifications.clone()).collect();
    let first = &notifications[0];
    assert!(notifications.iter().all(|other| other.len() == 1 && other == first), "{notifications:?}");
}

#[test]
fn frequent_leader_changes_do_not_stop_cluster_time() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(10))));
    for _ in 0..8 {
        cluster.advance(Duration::from_secs(3));
        let leader = cluster.leader();
        cluster.restart(leader);
    }
    assert!(cluster.hosts.values().any(|host| !host.app.notifications.is_empty()), "the alarm has fired");
}

const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// The number of entries that the leader appends while `seconds` pass.
fn entries_within(cluster: &mut Cluster, seconds: u64) -> u64 {
    let leader = cluster.leader();
    let before = cluster.node(leader).last_entry().index;
    cluster.advance(Duration::from_secs(seconds));
    cluster.node(leader).last_entry().index.get() - before.get()
}

#[test]
fn ticks_are_spaced_by_the_distance_of_the_deadline() {
    let minute = Duration::from_secs(60);
    for (distance, seconds, ticks) in [(minute, 10, 10), (32 * minute, 100, 3), (YEAR, 250, 2)] {
        let mut cluster = Cluster::new();
        cluster.request_outcome(1, Request::Command(SumCommand::Alarm(distance)));
        cluster.advance(Duration::from_millis(500));
        assert_eq!(entries_within(&mut cluster, seconds), ticks, "{distance:?}");
    }
}

#[test]
fn lease_keeps_ticks_frequent_beside_a_distant_timer_of_the_host() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader();
    cluster.act(leader, |node, _| node.set_deadline(Some(node.time().after(YEAR))));
    assert_eq!(entries_within(&mut cluster, 10), 0);

    cluster.request_outcome(leader, Request::Command(SumCommand::Alarm(Duration::from_secs(30))));
    cluster.advance(Duration::from_millis(500));
    assert_eq!(entries_within(&mut cluster, 10), 10);
}

#[test]
fn restart_of_all_nodes_loses_at_most_two_minutes() {
    let mut cluster = Cluster::new();
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(YEAR)));
    cluster.advance(Duration::from_secs(230));
    let before = cluster.node(cluster.leader()).time();

    for id in 1..=3 {
        cluster.restart(id);
    }
    cluster.advance(Duration::from_secs(2));
    let lost = before.since(cluster.node(cluster.leader()).time());
    assert!(lost <= Duration::from_secs(120), "{lost:?}");
}

fn with_rare_ticks(id: u64) -> Settings<Space> {
    let mut settings = settings(id);
    settings.tick_interval = Duration::from_secs(3600);
    settings
}

#[test]
fn deadline_at_the_time_of_its_own_command_gets_a_tick_at_once() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let leader = cluster.leader();
    cluster.request_outcome(leader, Request::Command(SumCommand::Alarm(Duration::ZERO)));
    cluster.advance(Duration::from_millis(50));
    assert_eq!(cluster.app(leader).notifications.len(), 1);
}

#[test]
fn time_passes_across_leaders_without_an_entry_each_second() {
    let mut cluster = Cluster::with(with_rare_ticks);
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    let has_fired = |cluster: &Cluster| cluster.hosts.values().any(|host| !host.app.notifications.is_empty());
    for _ in 0..4 {
        cluster.advance(Duration::from_secs(24));
        cluster.isolated = vec![cluster.leader()];
        cluster.advance(Duration::from_secs(1));
        cluster.isolated.clear();
    }
    assert!(!has_fired(&cluster), "time without a leader does not count");
    cluster.advance(Duration::from_secs(5));
    assert!(has_fired(&cluster));
    assert!(cluster.node(1).status().last.get() < 16, "two entries for each leader");
}

#[test]
fn new_leader_adds_no_time_to_an_entry_that_it_has_not_applied() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let (leader, alarm) = (cluster.leader(), Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    cluster.request_outcome(leader, alarm);
    cluster.advance(Duration::from_secs(60));
    // The followers store a command, and do not learn that it is committed.
    cluster.lose(is_acknowledgement);
    cluster.request(leader, Request::Command(SumCommand::Add(1)));
    let before = cluster.node(leader).time();
    cluster.advance(Duration::from_secs(2));
    cluster.heal();
    cluster.isolated.push(leader);
    cluster.advance(Duration::from_secs(1));
    let after = cluster.node(cluster.leader()).time();
    assert!(after.since(before) < Duration::from_secs(1), "{before:?}, {after:?}");
}

/// Starts a transfer of the leadership to the next node, and returns that node.
fn start_transfer(cluster: &mut Cluster) -> u64 {
    let (leader, now) = (cluster.leader(), cluster.now);
    let next = leader % 3 + 1;
    assert!(cluster.node_mut(leader).transfer_leadership(now, NodeId::new(next)));
    cluster.drain(leader);
    next
}

#[test]
fn time_passes_while_leaders_change_faster_than_heartbeats() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let (began, lease) = (cluster.now, Duration::from_secs(2));
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(lease)));
    while cluster.hosts[&1].app.notifications.is_empty() {
        assert!(cluster.now.since(began) < lease + lease / 10, "the alarm is late");
        cluster.advance(Duration::from_millis(40));
        start_transfer(&mut cluster);
        cluster.run();
    }
    assert!(cluster.now.since(began) >= lease);
}

#[test]
fn entry_without_a_timestamp_does_not_discard_time() {
    let mut cluster = Cluster::with(with_rare_ticks);
    cluster.request_outcome(1, Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    cluster.advance(Duration::from_secs(60));
    // A transfer that fails ends with an empty entry.
    let leader = cluster.leader();
    start_transfer(&mut cluster);
    cluster.in_flight.clear();
    cluster.advance(Duration::from_secs(1));
    cluster.isolated = vec![leader];
    cluster.advance(Duration::from_secs(41));
    assert_eq!(cluster.hosts[&cluster.leader()].app.notifications.len(), 1);
}

#[test]
fn command_in_the_batch_of_the_last_vote_gets_the_current_time() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let sender = (cluster.leader() + 1) % 3 + 1;
    cluster.request_outcome(sender, Request::Command(SumCommand::Alarm(Duration::from_secs(100))));
    cluster.advance(Duration::from_secs(30));
    let ticket = cluster.request(sender, Request::Command(SumCommand::Add(1)));
    let forward = cluster.in_flight.pop().expect("the command is forwarded");
    let next = start_transfer(&mut cluster);
    // The new leader is not polled between the vote and the command.
    while cluster.node(next).status().role != Role::Leader {
        (1..=3).for_each(|id| cluster.drain(id));
        let envelope = cluster.in_flight.remove(0);
        cluster.receive(envelope.from, envelope.to, envelope.decode::<Node>());
    }
    cluster.deliver(&Envelope { to: next, ..forward });
    cluster.run();
    let outcome = cluster.outcome(sender, ticket);
    let Some(Outcome::Applied { entry, .. }) = outcome else { panic!("{outcome:?}") };
    assert!(entry.time.as_micros() >= 30_000_000, "{entry:?}");
}

#[test]
fn deadline_of_the_host_gets_a_tick_although_a_command_has_passed_it() {
    let mut cluster = Cluster::with(with_rare_ticks);
    let leader = cluster.leader();
    let due = cluster.node(leader).time();

    // The entry is later than the deadline, and still in flight when the host reports.
    cluster.advance(Duration::from_millis(10));
    cluster.forward(leader, &[LogOperation::OpenSession { client_id: 7, limits: LimitsHash::NONE }]);
    let before = cluster.node(leader).last_entry().index;
    cluster.act(leader, |node, _| node.set_deadline(Some(due)));
    assert_eq!(cluster.node(leader).last_entry().index, before.next());

    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.node(leader).last_entry().index, before.next(), "one tick serves the deadline");
}

#[test]
fn other_entries_do_not_postpone_the_ticks_for_an_overdue_host() {
    let mut cluster = Cluster::with(|id| {
        let mut settings = settings(id);
        settings.tick_interval = Duration::from_millis(10);
        settings
    });
    let leader = cluster.leader();
    let due = cluster.node(leader).time();
    cluster.advance(Duration::from_millis(10));
    cluster.act(leader, |node, _| node.set_deadline(Some(due)));
    cluster.run();
    let before = cluster.node(leader).last_entry().index;

    // Some entry is always in flight, as in a busy cluster.
    let others = 6;
    for client_id in 0..others {
        cluster.forward(leader, &[LogOperation::OpenSession { client_id, limits: LimitsHash::NONE }]);
        cluster.tick(Duration::from_millis(4));
    }

    let appended = cluster.node(leader).last_entry().index.get() - before.get();
    assert_eq!(appended - others, 2, "one tick for each of the two intervals");
}

const fn date(seconds: u64) -> WallTime {
    WallTime::from_unix(Duration::from_secs(seconds))
}

#[test]
fn time_of_day_that_stays_due_gets_one_tick_in_each_interval() {
    let mut cluster = Cluster::new();
    let leader = cluster.leader();
    cluster.act(leader, |node, _| node.set_wall_deadline(Some(date(1000))));

    // The last two steps set the clock back.
    for (seconds, ticks) in [(999, 0), (1000, 1), (1000, 0), (1001, 1), (5000, 1), (900, 0), (1000, 1)] {
        cluster.node_mut(leader).set_wall_time(date(seconds));
        assert_eq!(entries_within(&mut cluster, 2), ticks, "at {seconds}");
    }
}

/// A command sets the time of day at which a tick clears it.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Appointment(Option<WallTime>);

impl quorate::State for Appointment {
    type Command = WallTime;
    type Reply = ();

    fn apply(&mut self, _: quorate::EntryMeta, time: &WallTime) {
        self.0 = Some(*time);
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.0
    }

    fn tick(&mut self, entry: quorate::EntryMeta) {
        self.0.take_if(|time| *time <= entry.wall_time);
    }
}

#[test]
fn time_of_day_that_passes_during_an_outage_gets_its_tick() {
    let mut cluster = Driver::<Replicated<Appointment, Space>>::of(3, Settings::new);
    cluster.expire(1);
    cluster.run();
    cluster.request_outcome(1, Request::Command(date(1000)));

    for id in 1..=3 {
        cluster.restart(id);
        cluster.node_mut(id).set_wall_time(date(2000));
    }
    cluster.advance(Duration::from_secs(2));
    assert!(cluster.node(1).applied().get() > 3);
    assert_eq!(cluster.node(1).application().0, None);
}

/// A command sets a number of timers that are due. Each tick ends one.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Chores {
    left: u32,
    are_dated: bool,
}

impl quorate::State for Chores {
    type Command = (u32, bool);
    type Reply = ();

    fn apply(&mut self, _: quorate::EntryMeta, &(left, are_dated): &(u32, bool)) {
        *self = Self { left, are_dated };
    }

    fn deadline(&self) -> Option<quorate::Timestamp> {
        (self.left > 0 && !self.are_dated).then(Default::default)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        (self.left > 0 && self.are_dated).then(Default::default)
    }

    fn tick(&mut self, _: quorate::EntryMeta) {
        self.left = self.left.saturating_sub(1);
    }
}

/// The number of ticks that 2,000 overdue timers get within a quarter of the tick interval.
fn prompt_ticks<S: quorate::Space>(are_dated: bool) -> u32 {
    let mut cluster = Driver::<Replicated<Chores, S>>::of(3, Settings::new);
    cluster.expire(1);
    cluster.run();
    cluster.request(1, Request::Command((2_000, are_dated)));
    cluster.advance(Duration::from_millis(250));
    2_000 - cluster.node(1).application().left
}

#[test]
fn overdue_timers_get_a_limited_number_of_ticks_at_once_on_the_heap() {
    for are_dated in [false, true] {
        // The entry of the command counts as the first tick.
        assert_eq!(prompt_ticks::<Space>(are_dated), 999);
        assert!(prompt_ticks::<quorate::space::Fixed<3, 32, 16>>(are_dated) <= 1);
    }
}

/// Replies with the time of day of the entry.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Calendar;

impl quorate::State for Calendar {
    type Command = ();
    type Reply = WallTime;

    fn apply(&mut self, entry: quorate::EntryMeta, (): &()) -> WallTime {
        entry.wall_time
    }
}

#[test]
fn command_has_the_time_of_day_of_the_leader() {
    let mut cluster = Driver::<Replicated<Calendar, Space>>::of(3, Settings::new);
    cluster.expire(1);
    cluster.run();

    let date_of = |id| WallTime::from_unix(Duration::from_secs(1000 * id));
    for id in 1..=3 {
        cluster.node_mut(id).set_wall_time(date_of(id));
    }
    let outcome = cluster.request_outcome(2, Request::Command(()));
    assert!(matches!(outcome, Outcome::Applied { reply, .. } if reply == date_of(1)), "{outcome:?}");
}
