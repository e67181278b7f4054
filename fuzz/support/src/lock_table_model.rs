//! Model of the lock table: a lock is a list of requests, and those with a token hold it.

use quorate::lock_service::{
    Command, Limit, LockOptions, Name, Notification, OptionsStorage, Reply, SessionId, Token, Wait,
};
use quorate::{EntryMeta, Timestamp};
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct Session {
    pub client: u64,
    pub ttl: Duration,
    pub expires_at: Timestamp,
}

#[derive(Clone, Debug)]
pub struct Request {
    /// None if the session has expired and the delay is not over.
    pub session: SessionId,
    /// Fencing token of a holder.
    pub token: Option<Token>,
    pub options: LockOptions,
    pub is_upgrade: bool,
    /// End of the wait, or of the delay.
    pub until: Option<Timestamp>,
}

/// Returns true if a session that waits for a lock on these options is in a deadlock.
type DeadlockRule = fn(&Model, EntryMeta, SessionId, &Name, &LockOptions) -> bool;

#[derive(Clone, Debug)]
pub struct Model {
    pub sessions: BTreeMap<SessionId, Session>,
    /// Holders in the order of their grants, then waiters.
    pub locks: BTreeMap<Name, Vec<Request>>,
    notifications: Vec<Notification>,
    /// Limits for the sessions, the holders and the waiters.
    limits: [usize; 3],
    is_deadlock: DeadlockRule,
}

impl Model {
    pub fn new(limits: [usize; 3], is_deadlock: DeadlockRule) -> Self {
        Self {
            sessions: BTreeMap::new(),
            locks: BTreeMap::new(),
            notifications: Vec::new(),
            limits,
            is_deadlock,
        }
    }

    /// Applies an entry. Returns the reply, and the notifications in any order.
    pub fn step<T: OptionsStorage>(
        &mut self,
        now: EntryMeta,
        command: Option<&Command<64, T>>,
    ) -> (Option<Reply>, Vec<Notification>) {
        self.expire(now);
        let reply = command.map(|command| self.carry_out(now, command));
        self.grant(now);
        (reply, core::mem::take(&mut self.notifications))
    }

    pub fn deadline(&self) -> Option<Timestamp> {
        let leases = self.sessions.values().map(|session| session.expires_at);
        leases.chain(self.locks.values().flatten().filter_map(|request| request.until)).min()
    }

    pub fn holders(&self, name: &Name) -> impl Iterator<Item = &Request> {
        self.locks.get(name).into_iter().flatten().filter(|request| request.token.is_some())
    }

    pub fn waiters(&self, name: &Name) -> impl Iterator<Item = &Request> {
        self.locks.get(name).into_iter().flatten().filter(|request| request.token.is_none())
    }

    fn expire(&mut self, now: EntryMeta) {
        for (&session, _) in self.sessions.iter().filter(|(_, session)| session.expires_at <= now.time) {
            self.notifications.push(Notification::Expired { session });
        }
        self.sessions.retain(|_, session| session.expires_at > now.time);
        for (name, requests) in &mut self.locks {
            for request in requests.iter_mut().filter(|request| request.token.is_some()) {
                if let (false, Some(delay)) =
                    (self.sessions.contains_key(&request.session), request.options.delay)
                    && request.session != SessionId::NONE
                {
                    request.session = SessionId::NONE;
                    request.until = Some(now.time.after(delay.duration()));
                }
            }
            requests.retain(|request| {
                request.session == SessionId::NONE || self.sessions.contains_key(&request.session)
            });
            for over in
                requests.extract_if(.., |request| request.until.is_some_and(|until| until <= now.time))
            {
                if over.token.is_none() {
                    let (session, name) = (over.session, name.clone());
                    self.notifications.push(Notification::TimedOut { session, name });
                }
            }
        }
        self.grant(now);
    }

    /// Grants each lock to its first waiters, as long as everybody tolerates the number of holders.
    pub fn grant(&mut self, now: EntryMeta) {
        self.locks.retain(|_, requests| !requests.is_empty());
        for (name, requests) in &mut self.locks {
            while let Some(next) = requests.iter().position(|request| request.token.is_none())
                && is_tolerated(requests, requests[next].session, &requests[next].options)
            {
                let mut request = requests.remove(next);
                let session = request.session;
                requests.retain(|other| other.session != session);
                let token = Token::new(now.index.get());
                (request.token, request.until) = (Some(token), None);
                let at = requests.iter().take_while(|request| request.token.is_some()).count();
                requests.insert(at, request);
                self.notifications.push(Notification::Granted { session, name: name.clone(), token });
            }
        }
    }

    fn carry_out<T: OptionsStorage>(&mut self, now: EntryMeta, command: &Command<64, T>) -> Reply {
        match command.clone() {
            Command::Open { client, ttl } => self.open(now, client, ttl.duration()),
            Command::Renew { session } => match self.sessions.get_mut(&session) {
                Some(row) => {
                    row.expires_at = row.expires_at.max(now.time.after(row.ttl));
                    Reply::Renewed
                }
                None => Reply::SessionExpired,
            },
            Command::Close { session } => {
                self.close(now, session);
                Reply::Closed
            }
            Command::Acquire { session, name, wait } => {
                self.acquire(now, session, name, wait, LockOptions::default())
            }
            Command::AcquireWith { options, session, name, wait } => {
                self.acquire(now, session, name, wait, Borrow::<LockOptions>::borrow(&options).clone())
            }
            Command::Release { session, name, token } => match self.find_grant(now, session, &name, token) {
                Some((requests, at)) => {
                    requests.remove(at);
                    Reply::Released
                }
                None => Reply::NotHeld,
            },
            Command::Update { options, session, name, token } => {
                match self.find_grant(now, session, &name, token) {
                    Some((requests, at)) => {
                        let (held, options) =
                            (&mut requests[at].options, Borrow::<LockOptions>::borrow(&options));
                        held.max_holders = held.max_holders.max(options.max_holders);
                        held.value = options.value.clone().or(held.value.take());
                        held.delay = options.delay.or(held.delay);
                        Reply::Updated
                    }
                    None => Reply::NotHeld,
                }
            }
            Command::Abandon { .. } => unreachable!("the model has no attempts: other tests cover them"),
            Command::Cancel { session, name } => {
                let requests = self.locks.entry(name.clone()).or_default();
                let waits = |request: &&mut Request| request.session == session && request.token.is_none();
                if requests.extract_if(.., |request| waits(&request)).count() > 0 {
                    self.notifications.push(Notification::Cancelled { session, name });
                }
                let held = requests.iter().find(|request| request.session == session);
                let held = held.filter(|_| session != SessionId::NONE);
                held.and_then(|held| held.token).map_or(Reply::Cancelled, |token| Reply::Granted { token })
            }
            _ => unreachable!("the model does not know that command"),
        }
    }

    /// The lock that a session holds with this token, unless this entry has granted it.
    fn find_grant(
        &mut self,
        now: EntryMeta,
        session: SessionId,
        name: &Name,
        token: Token,
    ) -> Option<(&mut Vec<Request>, usize)> {
        let requests = self.locks.get_mut(name).filter(|_| token.get() < now.index.get())?;
        let session = Some(session).filter(|session| *session != SessionId::NONE)?;
        let held = |request: &Request| (request.session, request.token) == (session, Some(token));
        let at = requests.iter().position(held)?;
        Some((requests, at))
    }

    fn open(&mut self, now: EntryMeta, client: u64, ttl: Duration) -> Reply {
        let deadline = now.time.after(ttl);
        if let Some((&session, row)) = self.sessions.iter_mut().find(|(_, row)| row.client == client) {
            (row.ttl, row.expires_at) = (ttl, row.expires_at.max(deadline));
            return Reply::Opened { session };
        }
        if self.sessions.len() == self.limits[0] {
            return Reply::Full(Limit::Sessions);
        }
        let session = SessionId::new(now.index.get());
        self.sessions.insert(session, Session { client, ttl, expires_at: deadline });
        Reply::Opened { session }
    }

    fn close(&mut self, now: EntryMeta, session: SessionId) {
        let Some(row) = self.sessions.get_mut(&session) else { return };
        let mut held = self.locks.values_mut().flatten().filter(|request| request.session == session);
        let token_now = Some(Token::new(now.index.get()));
        let mut is_fresh = false;
        held.by_ref().for_each(|request| {
            is_fresh |= request.token == token_now;
            request.options.delay = None;
        });
        if is_fresh {
            row.expires_at = now.time;
            return;
        }
        self.sessions.remove(&session);
        self.notifications.push(Notification::Closed { session });
        self.locks.values_mut().for_each(|requests| requests.retain(|request| request.session != session));
    }

    fn acquire(
        &mut self,
        now: EntryMeta,
        session: SessionId,
        name: Name,
        wait: Wait,
        options: LockOptions,
    ) -> Reply {
        if !self.sessions.contains_key(&session) {
            return Reply::SessionExpired;
        }
        if let Some(ahead) = self.waiters(&name).position(|request| request.session == session) {
            return Reply::Queued { ahead: ahead as u32 };
        }
        let held = self.holders(&name).find(|request| request.session == session);
        if let Some(held) = held.filter(|held| held.options.max_holders <= options.max_holders) {
            return Reply::Granted { token: held.token.expect("it is held") };
        }
        let is_upgrade = held.is_some();
        let all = || self.locks.values().flatten();
        // A holder, or a session that will hold the lock together with others.
        let holds = |request: &&Request| request.token.is_some() || request.options.max_holders.get() > 1;
        let is_full = all().filter(holds).count() >= self.limits[1];
        let waiting = all().filter(|request| request.token.is_none()).count();
        let is_first = is_upgrade || self.waiters(&name).next().is_none();
        let other_upgrades = self.waiters(&name).any(|request| request.is_upgrade);
        let is_deadlock = options.detect_deadlock && (self.is_deadlock)(self, now, session, &name, &options);

        let requests = self.locks.entry(name).or_default();
        let until = match wait {
            _ if is_first && is_tolerated(requests, session, &options) => {
                if is_full && !is_upgrade {
                    return Reply::Full(Limit::Locks);
                }
                requests.retain(|request| request.session != session);
                let token = Token::new(now.index.get());
                let at = requests.iter().take_while(|request| request.token.is_some()).count();
                let held = Request { session, token: Some(token), options, is_upgrade, until: None };
                requests.insert(at, held);
                return Reply::Granted { token };
            }
            Wait::No => return Reply::Held,
            _ if is_upgrade && other_upgrades => return Reply::Deadlock,
            Wait::AtMost(span) => Some(now.time.after(span)),
            Wait::Unlimited => None,
        };
        if is_deadlock {
            return Reply::Deadlock;
        }
        if is_full && options.max_holders.get() > 1 {
            return Reply::Full(Limit::Locks);
        }
        if waiting == self.limits[2] {
            return Reply::Full(Limit::Waiters);
        }
        let holders = requests.iter().take_while(|request| request.token.is_some()).count();
        let at = if is_upgrade { holders } else { requests.len() };
        requests.insert(at, Request { session, token: None, options, is_upgrade, until });
        Reply::Queued { ahead: (at - holders) as u32 }
    }
}

/// Returns true if the session can hold the lock on these options, together with the others that hold it.
fn is_tolerated(requests: &[Request], session: SessionId, options: &LockOptions) -> bool {
    let others = || requests.iter().filter(|other| other.token.is_some() && other.session != session);
    let limits = others().map(|other| other.options.max_holders).chain([options.max_holders]);
    limits.into_iter().all(|limit| others().count() < limit.get() as usize)
}
