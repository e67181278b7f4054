//! Sessions over lock tables in memory. Other operations and time can pass between two steps of an operation.

use super::*;
use core::cell::{Cell, RefCell};
use core::time::Duration;
use futures_util::FutureExt;
use quorate::{Application, EntryMeta, Index, Timestamp};

type LockTable =
    quorate::lock_service::LockTable<quorate::space::Heap<1, 1>, 64, 64, 64, 64, Box<LockOptions>>;

/// A client whose primary group is 0.
const CLIENT: u64 = 0;
/// Steps of the first acquire in another group than the primary one.
const ACQUIRE_STEPS: usize = 8;

/// A step of an operation.
enum Step {
    Command(Command),
    Query(Query),
}

/// Selects a step, and is called before it.
type Interruption = (Box<dyn FnMut(&Step) -> bool>, Box<dyn FnOnce(&Groups)>);

#[derive(Default)]
struct Groups {
    /// The tables, each with the index of its last entry.
    tables: RefCell<[(LockTable, u64); 2]>,
    millis: Cell<u64>,
    cache: RefCell<SubsessionCache>,
    interruption: RefCell<Option<Interruption>>,
}

impl Groups {
    /// Executes a command of the client.
    fn execute(&self, command: Command) -> Reply {
        let reply = LockSessions::new(self).execute(command).now_or_never();
        reply.expect("these tables reply at once").expect("these tables are available")
    }

    fn open(&self, millis: u64) -> Reply {
        self.execute(Command::Open { client: CLIENT, ttl: ttl(millis) })
    }

    /// Executes a command in one group.
    fn apply(&self, group: GroupId, command: &Command) -> Reply {
        let (table, last) = &mut self.tables.borrow_mut()[group.get() as usize];
        *last += 1;
        let now = EntryMeta::new(Index::new(*last), self.now());
        table.tick(now);
        table.apply(now, command)
    }

    fn now(&self) -> Timestamp {
        Timestamp::default().after(Duration::from_millis(self.millis.get()))
    }

    fn pass(&self, millis: u64) {
        self.millis.set(self.millis.get() + millis);
    }

    /// Calls `run` before the next step that `is_due` selects.
    fn interrupt(&self, is_due: impl FnMut(&Step) -> bool + 'static, run: impl FnOnce(&Self) + 'static) {
        self.interruption.replace(Some((Box::new(is_due), Box::new(run))));
    }

    /// Calls `run` before a step of the next operation, by number.
    fn interrupt_at(&self, step: usize, run: impl FnOnce(&Self) + 'static) {
        let mut steps = 0..step;
        self.interrupt(move |_| steps.next().is_none(), run);
    }

    fn on_step(&self, step: &Step) {
        let due = self.interruption.borrow_mut().take_if(|(is_due, _)| is_due(step));
        if let Some((_, run)) = due {
            run(self);
        }
    }
}

impl LockGroups for &Groups {
    type Error = ();

    fn count(&self) -> u64 {
        2
    }

    fn group_of(&self, name: &[u8]) -> GroupId {
        GroupId::new(name.last().map_or(0, |last| u64::from(last % 2)))
    }

    async fn command(&self, group: GroupId, command: Command) -> Result<Reply, ()> {
        self.on_step(&Step::Command(command.clone()));
        Ok(self.apply(group, &command))
    }

    async fn query(&self, group: GroupId, query: Query) -> Result<QueryReply, ()> {
        self.on_step(&Step::Query(query.clone()));
        Ok(self.tables.borrow()[group.get() as usize].0.query(self.now(), &query))
    }

    fn cache<T>(&self, access: impl FnOnce(&mut SubsessionCache) -> T) -> T {
        access(&mut self.cache.borrow_mut())
    }
}

fn ttl(millis: u64) -> Ttl {
    Ttl::new(Duration::from_millis(millis)).expect("within the limits")
}

/// A lock in group 1.
fn name() -> Name {
    Name::new([1]).expect("short enough")
}

fn acquire(session: SessionId) -> Command {
    Command::Acquire { session, name: name(), wait: Wait::No }
}

/// Opens a session with a lease of a second.
fn session(groups: &Groups) -> SessionId {
    match groups.open(1_000) {
        Reply::Opened { session } => session,
        reply => panic!("expected a session: {reply:?}"),
    }
}

fn registers_subsession(step: &Step) -> bool {
    matches!(
        step,
        Step::Command(Command::Acquire { name, .. }) if is_reserved(name) && !name.ends_with(&[0; 8])
    )
}

fn reads_registrations(step: &Step) -> bool {
    matches!(step, Step::Query(Query::Locks { .. }))
}

fn is_granted(reply: &Reply) -> bool {
    matches!(reply, Reply::Granted { .. })
}

#[test]
fn session_outlives_an_acquire_that_is_slower_than_its_lease() {
    for step in 0..ACQUIRE_STEPS {
        let groups = Groups::default();
        let session = session(&groups);
        groups.interrupt_at(step, move |groups| {
            for _ in 0..3 {
                groups.pass(600);
                assert_eq!(groups.execute(Command::Renew { session }), Reply::Renewed);
            }
        });

        let granted = groups.execute(acquire(session));
        assert!(is_granted(&granted), "{granted:?} at step {step}");
        assert!(groups.interruption.take().is_none(), "an acquire has more than {step} steps");
        groups.pass(600);
        assert_eq!(groups.execute(Command::Renew { session }), Reply::Renewed);
        assert_eq!(groups.execute(acquire(session)), granted, "the lock was not lost");
    }
}

#[test]
fn new_ttl_during_an_acquire_applies_to_later_renewals() {
    for step in 0..ACQUIRE_STEPS {
        let groups = Groups::default();
        let session = session(&groups);
        groups.interrupt_at(step, move |groups| assert_eq!(groups.open(10_000), Reply::Opened { session }));
        let granted = groups.execute(acquire(session));
        for _ in 0..3 {
            groups.pass(9_000);
            assert_eq!(groups.execute(Command::Renew { session }), Reply::Renewed, "at step {step}");
        }
        assert_eq!(groups.execute(acquire(session)), granted);
    }
}

#[test]
fn session_ends_if_a_subsession_has_expired() {
    for is_reopened in [false, true] {
        let groups = Groups::default();
        let session = session(&groups);
        assert!(is_granted(&groups.execute(acquire(session))));
        // Only the primary session is renewed.
        for _ in 0..2 {
            groups.pass(600);
            groups.apply(GroupId::default(), &Command::Renew { session: SessionId::new(session.get() / 2) });
        }
        if is_reopened {
            assert_ne!(groups.open(1_000), Reply::Opened { session });
        }
        assert_eq!(groups.execute(Command::Renew { session }), Reply::SessionExpired);
        assert_eq!(groups.execute(acquire(session)), Reply::SessionExpired);
    }
}

#[test]
fn lock_of_an_expired_session_is_delayed_although_its_client_returns() {
    let other_name = Name::new([0]).expect("short enough");
    for is_renewed in [false, true] {
        let groups = Groups::default();
        let session = session(&groups);
        groups.pass(600);
        let options = Box::new(LockOptions { delay: Some(ttl(5_000)), ..LockOptions::default() });
        let delayed = Command::AcquireWith { options, session, name: name(), wait: Wait::No };
        assert!(is_granted(&groups.execute(delayed)));
        // The primary session expires before the subsession that has the lock.
        groups.pass(600);
        let request = if is_renewed {
            Command::Renew { session }
        } else {
            Command::Acquire { session, name: other_name.clone(), wait: Wait::No }
        };
        assert_eq!(groups.execute(request), Reply::SessionExpired);

        let Reply::Opened { session: next } = groups.execute(Command::Open { client: 2, ttl: ttl(60_000) })
        else {
            panic!("the table has space");
        };
        for millis in [0, 1_000, 4_000] {
            groups.pass(millis);
            assert_eq!(groups.execute(acquire(next)), Reply::Held);
        }
        groups.pass(1_000);
        assert!(is_granted(&groups.execute(acquire(next))));
    }
}

#[test]
fn late_registration_does_not_replace_a_subsession() {
    let groups = Groups::default();
    let session = session(&groups);
    groups.interrupt(registers_subsession, move |groups| {
        // The client is silent until its subsession has expired. Then it renews its session, which opens
        // another subsession.
        for _ in 0..2 {
            groups.pass(600);
            groups.apply(GroupId::default(), &Command::Renew { session: SessionId::new(session.get() / 2) });
        }
        assert_eq!(groups.execute(Command::Renew { session }), Reply::Renewed);
    });
    assert!(is_granted(&groups.execute(acquire(session))));
    assert_eq!(groups.execute(Command::Renew { session }), Reply::Renewed);
}

#[test]
fn renewal_detects_that_another_node_closes_the_session() {
    for is_reopened in [false, true] {
        let groups = Groups::default();
        let session = session(&groups);
        assert!(is_granted(&groups.execute(acquire(session))));
        groups.interrupt(reads_registrations, move |groups| {
            assert_eq!(groups.execute(Command::Close { session }), Reply::Closed);
        });
        if is_reopened {
            assert_ne!(groups.open(1_000), Reply::Opened { session });
        } else {
            assert_eq!(groups.execute(Command::Renew { session }), Reply::SessionExpired);
        }
    }
}

#[test]
fn late_cleanup_leaves_the_locks_of_a_repeated_request() {
    fn acquire_all(groups: &Groups, session: SessionId, attempt: u64) -> Result<Vec<Token>, Reply> {
        let sessions = LockSessions::new(groups);
        let names = [0, 1].map(|lock| Name::new([lock]).expect("short"));
        let granted = sessions.acquire_all(session, &names, attempt, || Wait::No).now_or_never();
        granted.expect("these tables reply at once").expect("these tables are available")
    }

    for is_late_copy in [false, true] {
        let groups = Groups::default();
        let ann = session(&groups);
        let Reply::Opened { session: bob } = groups.execute(Command::Open { client: 1, ttl: ttl(1_000) })
        else {
            panic!("the table has space");
        };

        if is_late_copy {
            // The first attempt starts after Ann has passed the second lock on.
            let tokens = acquire_all(&groups, ann, 2).expect("they are free");
            groups.execute(Command::Release { session: ann, name: name(), token: tokens[1] });
        } else {
            // The first attempt hangs before it gives the first lock back.
            groups.interrupt(
                |step| matches!(step, Step::Command(Command::Abandon { .. })),
                move |groups| {
                    groups.execute(Command::Close { session: bob });
                    acquire_all(groups, ann, 2).expect("they are free");
                },
            );
        }

        assert!(is_granted(&groups.execute(acquire(bob))));
        assert_eq!(acquire_all(&groups, ann, 1), Err(Reply::Held));
        let owner = groups.tables.borrow()[0].0.owner(&Name::new([0]).expect("short"));
        assert!(owner.is_some(), "late copy: {is_late_copy}");
    }
}
