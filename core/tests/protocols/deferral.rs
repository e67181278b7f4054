//! Commands that can wait share the sync of the next command, and keep their order.

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::replicated::{Request, Settings};
use quorate::space::Heap;
use quorate::{Application, EntryMeta, Replicated, Timestamp};
use std::time::Duration;

/// The command that adds nothing, and the one after which no command can wait.
const NOTHING: u8 = 0;
const HURRY: u8 = 100;

/// The commands so far. Odd ones can wait.
#[derive(Debug, Default)]
struct History(Vec<u8>);

impl Application for History {
    const MAX_DEFERRAL: Duration = Duration::from_millis(10);

    type Command = u8;
    type Reply = ();
    type Query = ();
    type QueryReply = ();
    type Notification = ();

    fn can_wait(&self, command: &u8) -> bool {
        command % 2 == 1 && !self.0.contains(&HURRY)
    }

    fn apply(&mut self, _: EntryMeta, command: &u8) {
        self.0.extend((*command != NOTHING).then_some(command));
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&self.0, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        codec::decode_exact(bytes).map(|commands| self.0 = commands)
    }
}

type Cluster = crate::driver::Driver<Replicated<History, Heap<3, 32, 64, 64>>>;

impl Cluster {
    /// Three nodes with open sessions, the leader first.
    fn new() -> (Self, [u64; 3]) {
        let mut cluster = Self::of(3, Settings::new);
        cluster.advance(Duration::from_secs(1));
        (1..=3).for_each(|id| cluster.submit(id, NOTHING));
        let leader = cluster.node(1).status().leader.expect("one is elected").get();
        (cluster, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
    }

    fn submit(&mut self, id: u64, command: u8) {
        self.request(id, Request::Command(command));
        self.run();
    }

    fn history(&self, id: u64) -> &[u8] {
        &self.node(id).application().0
    }
}

#[test]
fn commands_of_all_nodes_share_one_sync_in_their_order() {
    let (mut cluster, [leader, one, other]) = Cluster::new();
    let before = cluster.sync_count;
    for (id, command) in [(one, 1), (leader, 3), (one, 5), (other, 6)] {
        cluster.submit(id, command);
    }
    assert_eq!(cluster.history(leader), [1, 3, 5, 6]);
    assert_eq!(cluster.sync_count - before, 3, "one on each node");
}

#[test]
fn command_does_not_wait_if_a_write_is_due() {
    let (mut cluster, [leader, ..]) = Cluster::new();
    cluster.offer(leader, Request::Command(2)).expect("the node is idle");
    cluster.submit(leader, 3);
    assert_eq!(cluster.history(leader), [2, 3]);
}

#[test]
fn later_commands_do_not_extend_the_wait() {
    let (mut cluster, [leader, follower, _]) = Cluster::new();
    for (command, applied) in [(1, &[][..]), (3, &[1, 3])] {
        cluster.submit(follower, command);
        cluster.advance(Duration::from_millis(6));
        assert_eq!(cluster.history(leader), applied);
    }
}

#[test]
fn wait_ends_when_the_state_makes_the_command_urgent() {
    let (mut cluster, [leader, ..]) = Cluster::new();
    cluster.request(leader, Request::Command(HURRY));
    cluster.submit(leader, 1);
    assert_eq!(cluster.history(leader), [HURRY, 1]);
}

#[test]
fn next_leader_gets_a_deferred_command_once() {
    let (mut cluster, [leader, follower, _]) = Cluster::new();
    cluster.submit(follower, 1);
    cluster.crash(leader);
    cluster.advance(Duration::from_secs(2));
    assert_eq!(cluster.history(follower), [1]);
}

#[test]
fn full_log_loses_no_deferred_command() {
    let (mut cluster, [leader, ..]) = Cluster::new();
    let commands = Vec::from_iter((1..120).step_by(2));
    commands.iter().for_each(|command| _ = cluster.request(leader, Request::Command(*command)));
    assert!(cluster.node(leader).is_log_nearly_full());
    cluster.advance(Duration::from_secs(1));
    assert_eq!(cluster.history(leader), commands);
}
