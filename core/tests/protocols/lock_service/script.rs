//! Helper to write a sequence of entries with their times.

use core::time::Duration;
use quorate::lock_service::{
    Command, LockOptions, LockTable, Name, Notification, Owner, Reply, SessionId, Token, Ttl, Wait,
};
use quorate::space::Heap;
use quorate::{Application, CommandIndex, EntryMeta, Timestamp};

pub(crate) type SmallTable = LockTable<Heap<4, 64>, 3, 3, 4, 64, LockOptions>;

/// Lease of each session in a script.
pub(crate) const TTL: Duration = Duration::from_secs(10);

/// Lock table, with the index and time of its last entry.
pub(crate) struct Script {
    pub(crate) table: SmallTable,
    entry: u64,
    time: Timestamp,
    /// Locks that the last entry reported as changed.
    pub(crate) changed: Option<Option<Name>>,
}

impl Script {
    pub(crate) fn new() -> Self {
        Self { table: SmallTable::default(), entry: 0, time: Timestamp::default(), changed: None }
    }

    /// Sets the time of the following entries.
    pub(crate) fn at_seconds(&mut self, seconds: u64) -> &mut Self {
        self.time = Timestamp::default().after(Duration::from_secs(seconds));
        self
    }

    /// Applies an entry, and returns its reply and notifications.
    pub(crate) fn apply(&mut self, command: Command<64, LockOptions>) -> (Reply, Vec<Notification>) {
        let now = self.next_entry();
        self.table.tick(now);
        let reply = self.table.apply(now, &command);
        assert_eq!(self.table.check_invariants(), Ok(()));
        (reply, self.notifications())
    }

    /// Applies an entry without a command, and returns its notifications.
    pub(crate) fn tick(&mut self) -> Vec<Notification> {
        let now = self.next_entry();
        self.table.tick(now);
        assert_eq!(self.table.check_invariants(), Ok(()));
        self.notifications()
    }

    /// Applies an entry that breaks a lock. Returns whether the lock was held, and the notifications.
    pub(crate) fn break_lock(&mut self, lock: &str) -> (bool, Vec<Notification>) {
        let now = self.next_entry();
        self.table.tick(now);
        let was_held = self.table.break_lock(now, &name(lock));
        assert_eq!(self.table.check_invariants(), Ok(()));
        (was_held, self.notifications())
    }

    pub(crate) fn open(&mut self, client: u64) -> SessionId {
        match self.apply(open_command(client)) {
            (Reply::Opened { session }, _) => session,
            (other, _) => panic!("a session, not {other:?}"),
        }
    }

    pub(crate) fn renew(&mut self, session: SessionId) -> Reply {
        self.apply(Command::Renew { session }).0
    }

    pub(crate) fn acquire(&mut self, session: SessionId, lock: &str) -> Reply {
        self.acquire_within(session, lock, Wait::Unlimited)
    }

    pub(crate) fn acquire_within(&mut self, session: SessionId, lock: &str, wait: Wait) -> Reply {
        self.apply(Command::Acquire { session, name: name(lock), wait }).0
    }

    /// Acquires a free lock, and returns the token.
    pub(crate) fn granted(&mut self, session: SessionId, lock: &str) -> Token {
        match self.acquire(session, lock) {
            Reply::Granted { token } => token,
            other => panic!("a token, not {other:?}"),
        }
    }

    pub(crate) fn release(
        &mut self,
        session: SessionId,
        lock: &str,
        token: Token,
    ) -> (Reply, Vec<Notification>) {
        self.apply(Command::Release { session, name: name(lock), token })
    }

    pub(crate) fn close(&mut self, session: SessionId) -> Vec<Notification> {
        let (reply, notifications) = self.apply(Command::Close { session });
        assert_eq!(reply, Reply::Closed);
        notifications
    }

    pub(crate) fn holder(&self, lock: &str) -> Option<SessionId> {
        self.table.owner(&name(lock)).map(|owner| owner.session)
    }

    pub(crate) fn token(&self, lock: &str) -> Option<Token> {
        self.table.owner(&name(lock)).map(|Owner { token, .. }| token)
    }

    pub(crate) fn wait_queue(&self, lock: &str) -> Vec<SessionId> {
        self.table.waiters(&name(lock)).iter().map(|waiter| waiter.session).collect()
    }

    /// Token of a grant by the last entry.
    pub(crate) const fn last_token(&self) -> Token {
        Token::new(self.entry)
    }

    /// Continues with a table that is restored from a snapshot.
    pub(crate) fn restart(&mut self) {
        self.table = SmallTable::restore(&self.snapshot()).expect("our own snapshot");
    }

    pub(crate) fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.table.write_snapshot(&mut bytes).expect("a vector takes all");
        bytes
    }

    fn next_entry(&mut self) -> EntryMeta {
        self.entry += 1;
        EntryMeta::new(CommandIndex::new(self.entry), self.time)
    }

    fn notifications(&mut self) -> Vec<Notification> {
        let mut notifications: Vec<_> = core::iter::from_fn(|| self.table.next_notification()).collect();
        self.changed =
            notifications.pop_if(|last| matches!(last, Notification::Changed { .. })).map(|last| {
                let Notification::Changed { name } = last else { unreachable!("it was selected") };
                name
            });
        notifications
    }
}

pub(crate) fn open_command<T>(client: u64) -> Command<64, T> {
    Command::Open { client, ttl: Ttl::new(TTL).expect("within the limits") }
}

pub(crate) fn name(lock: &str) -> Name {
    Name::new(lock).expect("short enough")
}

pub(crate) fn granted_notification(session: SessionId, lock: &str, token: Token) -> Notification {
    Notification::Granted { session, name: name(lock), token }
}
