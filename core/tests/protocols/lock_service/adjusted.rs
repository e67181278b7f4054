//! Tables whose capacity is set by an entry.

use super::script::{TTL, name, open_command};
use core::num::NonZeroU32;
use core::time::Duration;
use quorate::lock_service::{
    Adjustable, Capacity, Command, Limit, LockOptions, LockTable, Notification, Reply, Revision, SessionId,
    Ttl, Wait,
};
use quorate::space::Heap;
use quorate::{Application, CommandIndex, EntryMeta, Timestamp};

type Table = LockTable<Adjustable, 4, 4, 4, 64, LockOptions>;

const STEP: u32 = 2048;

#[derive(Default)]
struct Log {
    table: Table,
    index: u64,
    time: Timestamp,
}

impl Log {
    fn adjusted() -> Self {
        let mut log = Self::default();
        log.table.set_capacity(Capacity::DEFAULT);
        log
    }

    fn tick(&mut self) -> EntryMeta {
        self.index += 1;
        let now = EntryMeta::new(CommandIndex::new(self.index), self.time);
        self.table.tick(now);
        now
    }

    fn apply(&mut self, command: Command<64, LockOptions>) -> Reply {
        let now = self.tick();
        self.table.apply(now, &command)
    }

    fn open(&mut self, client: u64) -> SessionId {
        let Reply::Opened { session } = self.apply(open_command(client)) else { panic!("the table is full") };
        session
    }

    fn acquire(&mut self, session: SessionId, lock: &str, options: LockOptions) -> Reply {
        self.apply(Command::AcquireWith { options, session, name: name(lock), wait: Wait::Unlimited })
    }

    /// Opens a session that holds the locks "0", "1" and so on.
    fn hoard(&mut self, count: u32, delay: Option<Ttl>) -> SessionId {
        let session = self.open(1);
        for lock in 0..count {
            self.acquire(session, &lock.to_string(), LockOptions { delay, ..LockOptions::default() });
        }
        assert_eq!(self.table.requests_of(session), (count as usize, 0));
        session
    }

    /// Applies the tick at the next deadline to a restored table, and returns its notifications.
    fn step(&mut self) -> Vec<Notification> {
        self.table = Table::restore(&self.snapshot()).expect("it is valid");
        self.time = self.table.deadline().expect("something is due");
        self.tick();
        let notifications = core::iter::from_fn(|| self.table.next_notification());
        notifications.filter(|notification| !matches!(notification, Notification::Changed { .. })).collect()
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.table.write_snapshot(&mut bytes).expect("a vector takes all");
        bytes
    }
}

#[test]
fn limit_below_the_use_refuses_only_new_rows() {
    let mut log = Log::default();
    let session = log.hoard(4, None);
    assert_eq!(log.acquire(session, "4", LockOptions::default()), Reply::Full(Limit::Locks));
    log.table.set_capacity(Capacity { sessions: 4, locks: 5, waiters: 4 });
    let Reply::Granted { token } = log.acquire(session, "4", LockOptions::default()) else { panic!() };

    log.table.set_capacity(Capacity { sessions: 0, locks: 2, waiters: 0 });
    log.table = Table::restore(&log.snapshot()).expect("it is valid");
    assert_eq!(log.apply(open_command(2)), Reply::Full(Limit::Sessions));
    assert_eq!(log.acquire(session, "5", LockOptions::default()), Reply::Full(Limit::Locks));
    assert_eq!(log.acquire(session, "4", LockOptions::default()), Reply::Granted { token });
    assert_eq!(log.apply(Command::Renew { session }), Reply::Renewed);
    assert_eq!(log.apply(Command::Release { session, name: name("4"), token }), Reply::Released);
}

#[test]
fn snapshot_has_the_capacity_only_once_it_is_set() {
    let mut log = Log::default();
    assert_eq!(log.snapshot(), [1, 0, 0, 0, 0, 0]);
    log.table.set_capacity(Capacity { sessions: 7, locks: 300, waiters: 9 });
    assert_eq!(log.snapshot(), [2, 7, 172, 2, 9, 0, 0, 0, 0, 0]);
    assert!(LockTable::<Heap>::restore(&log.snapshot()).is_err());

    log.table.load_snapshot(&Log::default().snapshot()).expect("it is valid");
    assert_eq!(log.table.capacity().locks, 4);
}

#[test]
fn large_session_expires_in_steps_and_stays_expired() {
    let mut log = Log::adjusted();
    let session = log.hoard(2 * STEP + 1, None);
    log.time = log.time.after(TTL / 2);
    let waiter = log.open(2);
    assert_eq!(log.acquire(waiter, "0", LockOptions::default()), Reply::Queued { ahead: 0 });

    assert!(matches!(log.step()[..], [Notification::Granted { session, .. }] if session == waiter));
    assert_eq!(log.time, Timestamp::default().after(TTL));
    assert_eq!(log.apply(Command::Renew { session }), Reply::SessionExpired);
    assert_eq!(log.acquire(session, "new", LockOptions::default()), Reply::SessionExpired);
    assert_ne!(log.open(1), session);
    assert_eq!(log.table.totals().locks, STEP + 2, "the entries between two steps remove nothing");

    assert_eq!(log.step(), []);
    assert_eq!(log.step(), [Notification::Expired { session }]);
    assert_eq!(log.time, Timestamp::default().after(TTL + Duration::from_millis(40)));
    assert_eq!(log.table.totals().locks, 1);
}

#[test]
fn small_session_does_not_wait_for_the_end_of_a_large_one() {
    let mut log = Log::adjusted();
    let large = log.hoard(4 * STEP, None);
    let small = log.open(2);

    let ends = Vec::from_iter((0..5).flat_map(|_| log.step()));
    assert_eq!(ends, [small, large].map(|session| Notification::Expired { session }));
}

#[test]
fn delays_outlast_an_expiry_in_steps_but_no_close() {
    for is_closed in [false, true] {
        let mut log = Log::adjusted();
        let session = log.hoard(STEP + 1, Ttl::new(TTL));
        if is_closed {
            assert_eq!(log.apply(Command::Close { session }), Reply::Closed);
            assert_eq!(log.table.totals().locks, STEP + 1);
        }

        log.step();
        let end =
            if is_closed { Notification::Closed { session } } else { Notification::Expired { session } };
        assert_eq!(log.step(), [end]);
        assert_eq!(log.table.totals().locks, if is_closed { 0 } else { STEP + 1 });
    }
}

#[test]
fn revoked_session_is_not_renewed_before_its_turn() {
    let mut log = Log::adjusted();
    log.hoard(4 * STEP, None);
    log.time = log.time.after(TTL / 2);
    let session = log.open(2);
    log.acquire(session, "printer", LockOptions::default());

    log.time = log.time.after(TTL / 2);
    let now = log.tick();
    assert!(log.table.revoke(now, &name("printer")));
    assert_eq!(log.apply(Command::Renew { session }), Reply::SessionExpired);
}

#[test]
fn observer_notices_each_holder_that_leaves() {
    let mut log = Log::adjusted();
    let sessions = [1, 2, 3].map(|client| log.open(client));
    for session in sessions {
        log.acquire(session, "file", LockOptions { max_holders: NonZeroU32::MAX, ..LockOptions::default() });
    }

    let mut seen = log.table.observe(&name("file"), Revision::default()).expect("it is held");
    for session in sessions {
        log.apply(Command::Close { session });
        seen = log.table.observe(&name("file"), seen).expect("a holder has left");
    }
}
