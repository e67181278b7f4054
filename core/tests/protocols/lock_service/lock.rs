//! `Lock` on three nodes, and the tables that it runs on.

use crate::blocking_cluster::{Cluster, IDS};
use quorate::driver::BlockingDriver;
use quorate::lock_service::lease_holder::Reason;
use quorate::lock_service::{
    HasLocks, Limit, Lock, LockChange, LockTable, Name, StateOrLock, Ttl, Wait, WithLocks,
};
use quorate::replicated::{Request, Settings};
use quorate::space::{Compact, Fixed, Heap};
use quorate::{DurableMachine, EntryMeta, Instant, Replicated, StoredState, WallTime, fixed_space};
use std::time::Duration;

const LEASE: Duration = Duration::from_secs(2);

type Node<A> = Replicated<A, Heap<3, 256>>;

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Count(u64);

impl quorate::State for Count {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {
        self.0 += 1;
    }
}

struct Client {
    node: usize,
    lock: Lock,
    changes: Vec<LockChange>,
}

struct Site<A: HasLocks<64>> {
    cluster: Cluster<Node<A>>,
    clients: Vec<Client>,
}

fn lock(now: Instant, name: &str, lease: Duration) -> Lock {
    Lock::new(now, Name::new(name).expect("it is short"), Ttl::new(lease).expect("it is valid"))
}

impl<A: HasLocks<64>> Site<A> {
    fn new() -> Self {
        let mut site = Self { cluster: Cluster::new(Settings::new), clients: Vec::new() };
        for node in &mut site.cluster.nodes {
            node.set_wall_time(site.cluster.now, WallTime::UNIX_EPOCH);
        }
        site.run(LEASE);
        site
    }

    /// Makes a request on a node, and returns its position in `clients` after a tenth of a second.
    fn ask(&mut self, node: usize, name: &str, lease: Duration, wait: Wait) -> usize {
        let position = self.clients.len();
        let lock = lock(self.cluster.now, name, lease).with_wait(wait);
        self.clients.push(Client { node, lock, changes: Vec::new() });
        self.run(Duration::from_millis(100));
        position
    }

    fn release(&mut self, client: usize) {
        self.clients[client].lock.release(self.cluster.now);
        self.run(Duration::from_millis(100));
    }

    /// Polls each lock only when its deadline has passed.
    fn run(&mut self, duration: Duration) {
        let end = self.cluster.now.after(duration);
        while self.cluster.now < end {
            let mut events = Vec::new();
            self.cluster.tick(|node, event| events.push((node, event)));

            let now = self.cluster.now;
            for client in &mut self.clients {
                for (_, event) in events.iter().filter(|(node, _)| *node == client.node) {
                    client.lock.on_event(now, event);
                }
                if client.lock.deadline().is_some_and(|deadline| deadline <= now) {
                    client.changes.extend(client.lock.poll(now, &mut self.cluster.nodes[client.node]));
                }
            }
        }
    }

    /// The positions of the clients that have a token.
    fn holders(&self) -> Vec<usize> {
        let holds = |position: &usize| self.clients[*position].lock.token(self.cluster.now).is_some();
        (0..self.clients.len()).filter(holds).collect()
    }
}

#[test]
fn lock_is_renewed_and_then_passed_to_its_waiters_in_turn() {
    let mut site = Site::<LockTable>::new();
    let [ann, bob, eve] = [0, 1, 1].map(|node| site.ask(node, "printer", LEASE, Wait::Unlimited));

    for client in [ann, bob, eve] {
        site.run(3 * LEASE);
        assert_eq!(site.holders(), [client]);
        site.release(client);
    }

    let tokens = site.clients.iter().map(|client| match client.changes[..] {
        [LockChange::Acquired(token), LockChange::Ended(Reason::Released)] => token,
        _ => panic!("{:?}", client.changes),
    });
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later));
    assert_eq!(site.cluster.nodes[0].machine().application().totals().sessions, 0);
}

#[test]
fn locks_that_are_made_at_the_same_moment_exclude_each_other() {
    let mut site = Site::<LockTable>::new();
    for node in [0, 0, 1, 2] {
        let lock = lock(site.cluster.now, "printer", LEASE);
        site.clients.push(Client { node, lock, changes: Vec::new() });
    }

    site.run(LEASE);
    assert_eq!(site.holders().len(), 1);
}

#[test]
fn holder_that_is_cut_off_reports_its_loss_before_the_next_grant() {
    let mut site = Site::<LockTable>::new();
    let [ann, bob] = [0, 1].map(|node| site.ask(node, "printer", LEASE, Wait::Unlimited));

    site.cluster.crashed = Some(0);
    while site.clients[bob].changes.is_empty() {
        site.run(Duration::from_millis(5));
        assert!(site.cluster.now.since(Instant::default()) < 10 * LEASE, "the lock is passed on");
    }
    assert_eq!(site.clients[ann].changes[1], LockChange::Lost(Reason::Lapsed));

    site.run(LEASE);
    assert_eq!(site.clients[ann].changes[2..], [LockChange::Ended(Reason::Lapsed)]);
    assert_eq!(site.clients[ann].lock.deadline(), None);
}

#[test]
fn suspended_holder_has_no_token_before_its_next_poll() {
    let mut site = Site::<LockTable>::new();
    let ann = site.ask(0, "printer", LEASE, Wait::Unlimited);

    let lock = &site.clients[ann].lock;
    assert!(lock.token(site.cluster.now).is_some());
    assert_eq!(lock.token(site.cluster.now.after(LEASE)), None);
}

#[test]
fn waiter_outlasts_an_outage_of_several_leases() {
    let mut site = Site::<LockTable>::new();
    let [ann, bob] = [0, 1].map(|node| site.ask(node, "printer", 2 * LEASE, Wait::Unlimited));

    site.cluster.crashed = Some(1);
    site.run(10 * LEASE);
    site.release(ann);
    site.cluster.crashed = None;
    site.run(5 * LEASE);
    assert!(matches!(site.clients[bob].changes[..], [LockChange::Acquired(_)]));
}

#[test]
fn limited_wait_ends_as_denied() {
    let mut site = Site::<LockTable>::new();
    let waits = [Wait::No, Wait::No, Wait::AtMost(2 * LEASE)];
    let [_, bob, eve] = waits.map(|wait| site.ask(0, "printer", LEASE, wait));
    assert_eq!(site.clients[bob].changes, [LockChange::Ended(Reason::Denied)]);

    site.run(LEASE);
    assert_eq!(site.clients[eve].changes, []);
    site.run(2 * LEASE);
    assert_eq!(site.clients[eve].changes, [LockChange::Ended(Reason::Denied)]);
}

#[test]
fn waiter_learns_of_a_grant_that_a_snapshot_covers() {
    let mut site = Site::<WithLocks<Count>>::new();
    let [ann, bob] = [0, 1].map(|node| site.ask(node, "printer", 100 * LEASE, Wait::Unlimited));

    site.cluster.crashed = Some(1);
    site.run(LEASE);
    site.release(ann);
    for _ in 0..600 {
        let request = Request::Command(StateOrLock::State(()));
        site.cluster.nodes[0].request(site.cluster.now, request).expect("the node has capacity");
        site.run(Duration::from_millis(5));
    }

    site.cluster.crashed = None;
    site.run(LEASE);
    assert_eq!(site.holders(), [bob]);
    assert_eq!(site.cluster.nodes[1].machine().application().state.0, 600);
}

#[test]
fn request_ends_at_once_on_a_node_that_accepts_no_commands() {
    type Board = Replicated<LockTable<Fixed>, fixed_space! { profile: Compact }>;

    let now = Instant::default();
    let nothing = StoredState { records: std::iter::empty(), snapshots: &[] };
    let mut node = Board::restore(&Settings::new(IDS[0], &IDS), 7, now, nothing).expect("it is new");
    assert_eq!(lock(now, "pump", LEASE).poll(now, &mut node), Some(LockChange::Ended(Reason::Refused)));
}

/// Requests 100 locks with different names.
fn many_locks<A: HasLocks<64>>() -> Site<A> {
    let mut site = Site::new();
    for number in 0..100 {
        site.ask(number % 3, &number.to_string(), 100 * LEASE, Wait::Unlimited);
    }
    site
}

#[test]
fn default_table_has_space_for_many_holders() {
    assert_eq!(many_locks::<LockTable>().holders().len(), 100);
    assert_eq!(many_locks::<WithLocks<Count>>().holders().len(), 100);
}

#[test]
fn default_table_keeps_the_limits_of_the_first_release_until_an_upgrade() {
    let mut old = many_locks::<LockTable<Fixed<4, 64>, 16, 16, 16>>();
    assert_eq!(old.clients[16].changes, [LockChange::Ended(Reason::Full(Limit::Sessions))]);
    old.release(0);

    let mut site = Site::<LockTable>::new();
    site.cluster.now = old.cluster.now;
    site.cluster.nodes = [0, 1, 2].map(|index| {
        let store = old.cluster.nodes[index].store().clone();
        let settings = Settings::new(IDS[index], &IDS);
        BlockingDriver::start(&settings, store, 9 + index as u64, site.cluster.now).expect("it opens")
    });
    site.run(LEASE);

    // A replay that admitted a refused request would leave no free place.
    let [last, refused] = ["last", "refused"].map(|name| site.ask(0, name, LEASE, Wait::No));
    assert_eq!(site.holders(), [last]);
    assert_eq!(site.clients[refused].changes, [LockChange::Ended(Reason::Full(Limit::Sessions))]);

    let now = site.cluster.now;
    assert!(site.cluster.nodes.iter_mut().any(|node| node.machine_mut(now).upgrade(now, 2).is_ok()));
    let admitted = site.ask(0, "refused", LEASE, Wait::No);
    assert_eq!(site.holders(), [last, admitted]);
}

#[test]
fn default_table_keeps_its_limits_within_an_application_of_a_later_version() {
    use quorate::lock_service::{Command, Reply};
    use quorate::{Application, CommandIndex, EntryMeta, Timestamp};

    let mut table = <LockTable>::default();
    let mut open = |client| {
        let entry =
            EntryMeta { version: 2, ..EntryMeta::new(CommandIndex::new(client), Timestamp::default()) };
        table.apply(entry, &Command::Open { client, ttl: Ttl::MAX })
    };

    assert_eq!((1..=20).filter(|client| open(*client) == Reply::Full(Limit::Sessions)).count(), 4);
    assert_eq!(<LockTable>::limits(2), LockTable::<Fixed>::limits(2));
}
