//! Restarts with other settings than those under which a store was written.

use crate::driver::node;
use crate::sum::{Sum, SumCommand};
use quorate::driver::{BlockingDriver, Error, MemoryStore};
use quorate::lock_service::{Command, Enlarged, Limit, LockTable, Name, Reply, Ttl, Wait};
use quorate::paxos::{Update, register};
use quorate::replicated::{Event, Outcome, Request, Settings};
use quorate::space::{Fixed, Heap};
use quorate::textbook::{multi_paxos::MultiPaxos, ricart_agrawala::RicartAgrawala};
use quorate::{
    Application, ClusterConfig, DurableMachine, Instant, NodeId, Raft, Replicated, RestoreError, raft, swim,
};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// The result of a start of node 1's store under the ID 2, and with a longer list. Both are the same after a
/// checkpoint.
fn mistakes<M: DurableMachine>(
    settings: fn(NodeId, &[NodeId]) -> M::Settings,
    request: Option<M::Request>,
) -> [Option<Error>; 2] {
    let start = |id, nodes: &[NodeId], store| {
        BlockingDriver::<M>::start(&settings(id, nodes), store, 7, Instant::default())
    };
    let mut first = start(node(1), &[node(1)], MemoryStore::default()).expect("it is new");
    let now = Instant::default().after(60 * SECOND);
    if let Some(request) = request {
        assert!(first.request(now, request).is_ok());
    }

    let [before, after] = [(); 2].map(|()| {
        first.step(now, |_, _| {}, |_| {}).expect("the store works");
        first.machine_mut(now).checkpoint(now);

        assert!(start(node(1), &[node(1)], first.store().clone()).is_ok());
        [2, 1].map(|id| start(node(id), &[node(1), node(2)], first.store().clone()).err())
    });
    assert_eq!(before, after);
    after
}

#[test]
fn store_refuses_another_id_and_another_list() {
    let refused = [RestoreError::OtherNode(node(1)), RestoreError::OtherList].map(|error| Some(error.into()));
    let listed = |id, nodes: &[NodeId]| ClusterConfig::new(id, nodes, SECOND);
    let write = register::Request::Change { register: 0, change: Update::Set(5) };

    assert_eq!(mistakes::<Raft<u8, Heap>>(raft::Config::new, None), refused);
    assert_eq!(mistakes::<Raft<u8, Fixed<3, 8>>>(raft::Config::new, None), refused);
    assert_eq!(
        mistakes::<register::Registers<Update<u8>, Heap, 1>>(register::Config::new, Some(write)),
        refused
    );
    assert_eq!(mistakes::<MultiPaxos<u8, Heap>>(listed, None), refused);
    assert_eq!(mistakes::<RicartAgrawala<Heap>>(listed, None), refused);
    assert_eq!(mistakes::<swim::Swim<Heap, 8>>(swim::Config::new, None), [refused[0].clone(), None]);
}

#[test]
fn order_of_a_list_does_not_matter() {
    let rotated = |id: NodeId| [0, 1, 2].map(|step| node((id.get() + step) % 3 + 1));
    assert_eq!(*ClusterConfig::<Heap>::new(node(1), &rotated(node(1)), SECOND).nodes, [1, 2, 3].map(node));

    let mut cluster =
        crate::driver::Driver::<Replicated<Sum, Fixed<3, 8>>>::of(3, |id, _| Settings::new(id, &rotated(id)));
    cluster.expire(1);
    cluster.run();
    for _ in 0..20 {
        cluster.request_outcome(1, Request::Command(SumCommand::Add(1)));
    }

    // The snapshot has the members in the old order.
    cluster.start(1, Settings::new(node(1), &[1, 3, 2].map(node)));
    cluster.drain(1);
    assert!(cluster.node(1).applied().get() > 10);
}

type Table<const SIZE: usize> = LockTable<Heap, SIZE, SIZE, SIZE>;

/// A cluster of one node.
struct Locks<A: Application> {
    driver: BlockingDriver<Replicated<A, Heap>>,
    now: Instant,
}

impl<A: Application<Command = Command, Reply = Reply>> Locks<A> {
    fn start(store: &MemoryStore, snapshot_entries: usize) -> Result<Self, Error> {
        let mut settings = Settings::new(node(1), &[node(1)]);
        settings.snapshot_entries = snapshot_entries;
        let now = Instant::default();
        let mut locks = Self { driver: BlockingDriver::start(&settings, store.clone(), 7, now)?, now };
        locks.run()?;
        Ok(locks)
    }

    /// Runs for a second, and returns the last reply.
    fn run(&mut self) -> Result<Option<Reply>, Error> {
        let mut last = None;
        for _ in 0..20 {
            self.now = self.now.after(SECOND / 20);
            let on_event = |event| {
                if let Event::<A>::RequestCompleted { outcome: Outcome::Applied { reply, .. }, .. } = event {
                    last = Some(reply);
                }
            };
            self.driver.step(self.now, |_, _| {}, on_event)?;
        }
        Ok(last)
    }

    fn execute(&mut self, command: Command) -> Reply {
        self.driver.request(self.now, Request::Command(command)).expect("it is idle");
        self.run().expect("it runs").expect("it leads")
    }

    fn acquire(&mut self, client: u64, name: &str) -> Reply {
        let opened =
            self.execute(Command::Open { client, ttl: Ttl::new(600 * SECOND).expect("it is valid") });
        let Reply::Opened { session } = opened else { return opened };
        self.execute(Command::Acquire {
            session,
            name: Name::new(name).expect("it is short"),
            wait: Wait::No,
        })
    }
}

#[test]
fn lock_table_grows_only_by_an_upgrade() -> Result<(), Error> {
    let refused = Some(RestoreError::OtherLimits.into());
    let full = [Reply::Full(Limit::Locks), Reply::Full(Limit::Sessions)];
    for snapshot_entries in [1, 1000] {
        let mut small = Locks::<Table<1>>::start(&MemoryStore::default(), snapshot_entries)?;
        let grant = small.acquire(1, "a");
        assert_eq!([small.acquire(1, "b"), small.acquire(2, "b")], full);
        assert_eq!(Locks::<Table<2>>::start(small.driver.store(), snapshot_entries).err(), refused);

        let mut large = Locks::<Enlarged<Table<1>, Table<2>>>::start(small.driver.store(), snapshot_entries)?;
        assert_eq!([large.acquire(1, "b"), large.acquire(2, "b")], full);
        Locks::<Table<1>>::start(large.driver.store(), snapshot_entries)?;

        assert_eq!(large.driver.machine_mut(large.now).upgrade(large.now, 2), Ok(()));
        assert!(matches!(large.acquire(2, "b"), Reply::Granted { .. }));
        assert_eq!(large.acquire(1, "a"), grant);
        let edited = Locks::<Enlarged<Table<1>, Table<3>>>::start(large.driver.store(), snapshot_entries);
        assert_eq!(edited.err(), refused);
    }
    Ok(())
}

#[test]
fn empty_node_with_other_limits_applies_nothing() {
    let mut cluster = crate::driver::Driver::<Replicated<Sum, Heap, 4>>::of(2, Settings::new);
    cluster.expire(1);
    cluster.run();
    for _ in 0..2 {
        cluster.request_outcome(1, Request::Command(SumCommand::Add(1)));
    }

    // A node with space for more sessions gets the same messages as the follower.
    let settings = Settings::new(node(2), &[1, 2].map(node));
    let mut other =
        BlockingDriver::<Replicated<Sum, Heap, 5>>::start(&settings, MemoryStore::default(), 7, cluster.now)
            .expect("it is new");
    other.set_wall_time(cluster.now, quorate::WallTime::UNIX_EPOCH);
    let result = cluster.sent.iter().filter(|sent| sent.to == 2).try_for_each(|sent| {
        other.receive(cluster.now, node(1), &sent.bytes).expect("it decodes");
        other.step(cluster.now, |_, _| {}, |_| {})
    });
    assert_eq!((result, other.machine().applied().get()), (Err(RestoreError::OtherLimits.into()), 1));
}
