//! Lock sessions that span groups.
//!
//! Each group has a lock table of its own, and only a session of that table can hold its locks. A client's
//! session therefore consists of a session in one *primary* group, and a *subsession* in each other group
//! where the client has acquired a lock. A renewal renews the primary session and all subsessions. If any of
//! them has expired, the whole session has expired: every renewal fails, and the other subsessions expire
//! when the client stops renewing them. The other subsessions are not closed, because closing would free
//! their locks at once, without the lock delay.
//!
//! The client's session number is the primary session's ID times the number of groups, plus the number of the
//! primary group. The frontend adds the [offset of the cluster](crate::numbering).
//!
//! The primary session holds one lock with a reserved name for each subsession, so every node can find the
//! subsessions in the primary group. A subsession starts in four steps:
//!
//! 1. It is *announced*. Every later renewal of the session includes it, even if the next steps are slow.
//! 2. It is opened, and gets its ID.
//! 3. It is *registered* with this ID. If several are registered for one group, the first one counts.
//! 4. It acquires locks.
//!
//! A renewal can miss a subsession only if the renewal was sent before the announcement. The lease of the
//! subsession then starts later than the lease of that renewal. So no subsession expires while the client
//! renews the session in time.
//!
//! An acquire that is in progress while its session is closed can keep the lock for one more lease.
//!
//! Operations are async functions over [`LockGroups`]. Explicit state machines would be longer, since most
//! steps depend on the reply to the step before, and some steps send several commands at once. The functions
//! need no runtime: the server awaits them, and the simulator polls them whenever a reply arrives.

use crate::service::LockCommand as Command;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::future::Future;
use futures_util::future::{try_join, try_join_all};
use quorate::lock_service::{
    Attempt, Grant, HeldLock, LockOptions, Name, PAGE_LEN, Query, QueryReply, Reply, SessionId, Token, Ttl,
    Wait,
};
use quorate::{GroupId, Index};

/// Maximum number of cached subsessions; others are looked up in the primary group.
const MAX_CACHED_SUBSESSIONS: usize = 65_536;
/// Maximum number of rounds of a request for several locks. A round is repeated if another attempt of the
/// same request has released one of the locks meanwhile.
const MAX_ROUNDS: usize = 3;
/// Prefix of the reserved lock names that register subsessions.
const REGISTRATION_PREFIX: &[u8] = b"\0quorate:branch:";
/// Bit that is set in the client number of a subsession. The numbers that clients choose have only 63 bits.
const SUBSESSION_CLIENT_BIT: u64 = 1 << 63;
/// Placeholder ID of a subsession that is announced but not registered. No session has this ID.
const ANNOUNCED: SessionId = SessionId::new(0);

/// The lock tables of all groups, as one node reaches them.
pub trait LockGroups {
    /// The reason why a request has no reply. A command may still take effect, at most once.
    type Error;

    /// Number of groups; their IDs start at 0.
    fn count(&self) -> u64;

    /// The group of a lock name. To find the primary group of a client, pass its number as big-endian bytes.
    fn group_of(&self, name: &[u8]) -> GroupId;

    /// Executes a command in a group. An acquire completes when its wait ends, and never returns
    /// [`Reply::Queued`].
    fn command(&self, group: GroupId, command: Command) -> impl Future<Output = Result<Reply, Self::Error>>;

    /// Queries the lock table of a group; linearizable.
    fn query(&self, group: GroupId, query: Query) -> impl Future<Output = Result<QueryReply, Self::Error>>;

    /// Passes the node's cache to `access`.
    fn cache<T>(&self, access: impl FnOnce(&mut SubsessionCache) -> T) -> T;
}

/// Cache of the IDs of the subsessions that a node has used. Entries never become stale, since a session has
/// at most one subsession in a group.
#[derive(Debug, Default)]
pub struct SubsessionCache {
    cached: BTreeMap<(Session, GroupId), SessionId>,
}

impl SubsessionCache {
    fn insert(&mut self, session: Session, group: GroupId, subsession: SessionId) {
        if self.cached.len() >= MAX_CACHED_SUBSESSIONS {
            self.cached.clear();
        }
        self.cached.insert((session, group), subsession);
    }

    /// Removes all cached subsessions of a session, and returns them with their groups.
    fn remove(&mut self, session: Session) -> Vec<(GroupId, SessionId)> {
        let all = (session, GroupId::new(0))..=(session, GroupId::new(u64::MAX));
        let removed: Vec<_> = self.cached.range(all).map(|((_, group), id)| (*group, *id)).collect();
        for (group, _) in &removed {
            self.cached.remove(&(session, *group));
        }
        removed
    }
}

/// A client's session over all groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Session {
    primary_group: GroupId,
    /// ID of the primary session.
    id: SessionId,
}

/// An entry for a subsession in the primary group.
#[derive(Clone, Copy, Debug)]
struct Registration {
    subsession: SessionId,
    token: Token,
}

/// True for lock names that clients cannot use.
#[must_use]
pub fn is_reserved(name: &[u8]) -> bool {
    name.starts_with(REGISTRATION_PREFIX)
}

/// Returns true if the session with this client number is a subsession.
#[must_use]
pub const fn is_subsession(client: u64) -> bool {
    client & SUBSESSION_CLIENT_BIT != 0
}

/// Tags an acquire command with an attempt, so that [`LockSessions::abandon`] can undo the command. Other
/// commands are returned unchanged.
#[must_use]
pub fn with_attempt(command: Command, attempt: Attempt) -> Command {
    let (mut options, session, name, wait) = match command {
        Command::Acquire { session, name, wait } => (Box::<LockOptions>::default(), session, name, wait),
        Command::AcquireWith { options, session, name, wait } => (options, session, name, wait),
        command => return command,
    };
    options.attempt = Some(attempt);
    Command::AcquireWith { options, session, name, wait }
}

/// Converts the ID of a primary session or subsession in `group` to the session number that the client uses.
/// The cluster has `count` groups. `client` is the client number with which `session` was opened. The client
/// number of a subsession contains the session number.
#[must_use]
pub const fn client_session((group, count): (GroupId, u64), session: SessionId, client: u64) -> SessionId {
    if count == 1 {
        session
    } else if is_subsession(client) {
        SessionId::new(client & !SUBSESSION_CLIENT_BIT)
    } else {
        SessionId::new(session.get().saturating_mul(count).saturating_add(group.get()))
    }
}

/// The lock tables of all groups as one lock table.
#[derive(Clone, Copy, Debug)]
pub struct LockSessions<G> {
    groups: G,
}

impl<G: LockGroups> LockSessions<G> {
    /// The lock table over these groups.
    pub const fn new(groups: G) -> Self {
        Self { groups }
    }

    /// Executes a command of a client. The session IDs in the command and in the reply denote sessions that
    /// may span groups. An acquire completes when its wait ends, and never returns [`Reply::Queued`].
    ///
    /// # Errors
    /// A group did not reply. The command may have taken partial effect, and can be retried.
    pub async fn execute(&self, mut command: Command) -> Result<Reply, G::Error> {
        if self.groups.count() == 1 {
            return self.groups.command(GroupId::default(), command).await;
        }

        // A command on a lock goes to the group of that lock, with the session's ID in that group.
        let (session, name, reply_without_subsession) = match &mut command {
            Command::Open { client, ttl } => return self.open(*client, *ttl).await,
            Command::Renew { session } => return self.renew(self.session(*session)).await,
            Command::Close { session } => return self.close(self.session(*session)).await,
            Command::Acquire { session, name, .. } | Command::AcquireWith { session, name, .. } => {
                let group = self.groups.group_of(name);
                let reply = self.open_subsession(self.session(*session), group).await?;
                let Reply::Opened { session: id } = reply else { return Ok(reply) };
                *session = id;
                return self.groups.command(group, command).await;
            }
            Command::Release { session, name, .. } | Command::Update { session, name, .. } => {
                (session, name, Reply::NotHeld)
            }
            Command::Cancel { session, name } | Command::Abandon { session, name, .. } => {
                (session, name, Reply::Cancelled)
            }
        };

        let group = self.groups.group_of(name);
        let Some(id) = self.session_in(group, *session).await? else { return Ok(reply_without_subsession) };
        *session = id;
        self.groups.command(group, command).await
    }

    /// Acquires exclusive locks in any groups, all or none. Returns their tokens in the order of `names`, or
    /// the reply that refused a lock. After a refusal, the session keeps only the locks that it held before.
    /// `wait` returns the remaining time to wait, and `id` identifies the [`Attempt`].
    ///
    /// # Errors
    /// A group did not reply. The session may hold some of the locks until another attempt ends.
    pub async fn acquire_all(
        &self,
        session: SessionId,
        names: &[Name],
        id: u64,
        wait: impl Fn() -> Wait,
    ) -> Result<Result<Vec<Token>, Reply>, G::Error> {
        let acquire = |name: &Name, grant, wait| {
            let command = Command::Acquire { session, name: name.clone(), wait };
            self.execute(with_attempt(command, Attempt { id, grant }))
        };

        for _ in 0..MAX_ROUNDS {
            // Acquire in the order of the names, so that two such requests cannot deadlock.
            for name in names.iter().collect::<BTreeSet<_>>() {
                let reply = acquire(name, Grant::Tentative, wait()).await?;
                if !matches!(reply, Reply::Granted { .. }) {
                    self.abandon(session, names, id).await?;
                    return Ok(Err(reply));
                }
            }

            // A tentative grant can still be released when an earlier attempt is abandoned late. The client
            // would then use a token for a lock that it no longer holds.
            // Rule lock-session.confirm: The grants are confirmed before the client gets their tokens.
            let confirmations = names.iter().map(|name| acquire(name, Grant::Confirmed, Wait::No));
            let token = |reply| if let Reply::Granted { token } = reply { Some(token) } else { None };
            let replies = try_join_all(confirmations).await?;
            if let Some(tokens) = replies.into_iter().map(token).collect() {
                return Ok(Ok(tokens));
            }

            self.abandon(session, names, id).await?;
        }
        Ok(Err(Reply::Held))
    }

    /// Undoes an attempt to acquire these locks, when the client will not receive their tokens. The call is
    /// safe no matter how late it takes effect.
    pub async fn abandon(&self, session: SessionId, names: &[Name], attempt: u64) -> Result<(), G::Error> {
        let abandon = |name: &Name| {
            let command = Command::Abandon { session, name: name.clone(), attempt };
            async move {
                // A log entry cannot release a lock that the same entry has granted. In that case, a second
                // command releases the lock.
                match self.execute(command.clone()).await? {
                    Reply::Granted { .. } => self.execute(command).await,
                    reply => Ok(reply),
                }
            }
        };
        try_join_all(names.iter().map(abandon)).await?;
        Ok(())
    }

    /// The ID of a client's session in a group, or `None` if the client has acquired no lock there.
    ///
    /// # Errors
    /// A group did not reply.
    pub async fn session_in(
        &self,
        group: GroupId,
        session: SessionId,
    ) -> Result<Option<SessionId>, G::Error> {
        if self.groups.count() == 1 {
            return Ok(Some(session));
        }
        self.find_subsession(self.session(session), group).await
    }

    /// The number that the client of a session chose; `None` if the session has ended.
    ///
    /// # Errors
    /// The primary group did not reply.
    pub async fn client(&self, session: SessionId) -> Result<Option<u64>, G::Error> {
        let Session { primary_group, id } = self.session(session);
        match self.groups.query(primary_group, Query::Session { session: id }).await? {
            QueryReply::Session(lease) => Ok(lease.map(|lease| lease.client)),
            _ => Ok(None),
        }
    }

    /// The primary group of a session, and the entry that has opened it there.
    pub fn opened_at(&self, session: SessionId) -> (GroupId, Index) {
        let Session { primary_group, id } = self.session(session);
        (primary_group, Index::new(id.get()))
    }

    /// Decodes the number that a client uses for its session.
    fn session(&self, number: SessionId) -> Session {
        let id = number.get() / self.groups.count();
        let primary_group = number.get() % self.groups.count();
        Session { primary_group: GroupId::new(primary_group), id: SessionId::new(id) }
    }

    /// Encodes a session as the number that its client uses.
    fn number(&self, session: Session) -> SessionId {
        // The client number matters only for a subsession.
        let client = 0;
        client_session((session.primary_group, self.groups.count()), session.id, client)
    }

    /// Opens a session. If `client` already has a session, renews that session instead.
    async fn open(&self, client: u64, ttl: Ttl) -> Result<Reply, G::Error> {
        let primary_group = self.groups.group_of(&client.to_be_bytes());

        // If a subsession has expired, the first iteration closes the whole session, and the second iteration
        // opens a new session.
        for _ in 0..2 {
            let reply = self.groups.command(primary_group, Command::Open { client, ttl }).await?;
            let Reply::Opened { session: id } = reply else { return Ok(reply) };
            let session = Session { primary_group, id };

            let registrations = self.registrations(session).await?;
            let renewals = self.renew_subsessions(session, registrations, ttl);
            let (current_ttl, are_subsessions_alive) = try_join(self.ttl(session), renewals).await?;
            // Another node may have closed the session before the registrations were read. The list of
            // registrations was then empty, so the successful renewal of all subsessions proves nothing.
            // Rule lock-session.open: The session exists after its registrations were read, as in a renewal.
            let is_still_open = current_ttl.is_some();
            if is_still_open && are_subsessions_alive {
                return Ok(Reply::Opened { session: self.number(session) });
            }

            self.close(session).await?;
        }
        Ok(Reply::SessionExpired)
    }

    /// Renews a session in all its groups.
    async fn renew(&self, session: Session) -> Result<Reply, G::Error> {
        let (ttl, registrations) = try_join(self.ttl(session), self.registrations(session)).await?;
        let Some(ttl) = ttl else { return Ok(Reply::SessionExpired) };

        // If another node has closed the session meanwhile, the list of registrations may be incomplete.
        // Renewing the primary session afterwards detects this, so the client is not told that lost locks are
        // renewed.
        // Rule lock-session.renew: The primary session is renewed after its registrations were read.
        let renewal = self.groups.command(session.primary_group, Command::Renew { session: session.id });
        let renewals = self.renew_subsessions(session, registrations, ttl);
        let (renewed, are_subsessions_alive) = try_join(renewal, renewals).await?;
        Ok(if are_subsessions_alive { renewed } else { Reply::SessionExpired })
    }

    /// The duration of a full lease; `None` if the session has ended.
    async fn ttl(&self, session: Session) -> Result<Option<Ttl>, G::Error> {
        match self.groups.query(session.primary_group, Query::Session { session: session.id }).await? {
            QueryReply::Session(Some(lease)) => Ok(Some(Ttl::new(lease.ttl).unwrap_or(Ttl::MAX))),
            _ => Ok(None),
        }
    }

    /// Renews the subsessions of a session. Returns false if any subsession had expired.
    async fn renew_subsessions(
        &self,
        session: Session,
        registrations: BTreeMap<GroupId, Registration>,
        ttl: Ttl,
    ) -> Result<bool, G::Error> {
        let renewals = registrations
            .into_iter()
            .map(|(group, registration)| self.renew_subsession(session, group, registration, ttl));
        let replies = try_join_all(renewals).await?;

        // The locks of an expired subsession may have new holders, so the client must learn that it has lost
        // these locks.
        // Rule lock-session.whole: If a subsession has expired, the whole session expires.
        let are_subsessions_alive = !replies.contains(&Reply::SessionExpired);
        Ok(are_subsessions_alive)
    }

    /// Renews a subsession, or opens and registers a subsession that is only announced. Returns
    /// [`Reply::Opened`] with its ID, or [`Reply::SessionExpired`]. Returns [`Reply::Full`] if there is no
    /// space for a new subsession.
    async fn renew_subsession(
        &self,
        session: Session,
        group: GroupId,
        registration: Registration,
        ttl: Ttl,
    ) -> Result<Reply, G::Error> {
        // The client number derives from the session, so every node opens the same subsession, however often
        // it tries.
        let client = SUBSESSION_CLIENT_BIT | self.number(session).get();
        let mut registered = registration.subsession;

        // Another node may register a different subsession first. The second iteration then renews that
        // subsession.
        for _ in 0..2 {
            let reply = self.groups.command(group, Command::Open { client, ttl }).await?;
            let Reply::Opened { session: opened } = reply else {
                return Ok(if registered == ANNOUNCED { reply } else { Reply::SessionExpired });
            };

            // If an unregistered subsession expired, the next renewal would open a new one in its place, and
            // the client would not learn that it has lost its locks.
            // Rule lock-session.register: A subsession is registered before it is used.
            if registered == ANNOUNCED {
                let reply = self.acquire_reserved(session, group, opened).await?;
                let Reply::Granted { .. } = reply else { return Ok(reply) };

                let withdraw = Command::Release {
                    session: session.id,
                    name: registration_name(session, group, ANNOUNCED),
                    token: registration.token,
                };
                let withdrawal = self.groups.command(session.primary_group, withdraw);
                let (_, registrations) = try_join(withdrawal, self.registrations(session)).await?;
                registered = registrations.get(&group).map_or(ANNOUNCED, |first| first.subsession);
            }

            if registered == opened {
                return Ok(reply);
            }
        }
        Ok(Reply::SessionExpired)
    }

    /// Closes a session in all its groups. The primary group comes last, because closing the primary session
    /// removes the registrations.
    async fn close(&self, session: Session) -> Result<Reply, G::Error> {
        let registrations = self.registrations(session).await?;
        let mut subsessions = self.groups.cache(|cache| cache.remove(session));
        subsessions
            .extend(registrations.into_iter().map(|(group, registration)| (group, registration.subsession)));

        let closings = subsessions
            .into_iter()
            .map(|(group, session)| self.groups.command(group, Command::Close { session }));
        try_join_all(closings).await?;
        self.groups.command(session.primary_group, Command::Close { session: session.id }).await
    }

    /// The session's ID in a group, or `None` if it has no subsession there.
    async fn find_subsession(&self, session: Session, group: GroupId) -> Result<Option<SessionId>, G::Error> {
        if group == session.primary_group {
            return Ok(Some(session.id));
        }
        if let Some(id) = self.groups.cache(|cache| cache.cached.get(&(session, group)).copied()) {
            return Ok(Some(id));
        }

        let registration = self.registrations(session).await?.remove(&group);
        let subsession = registration.map(|entry| entry.subsession).filter(|id| *id != ANNOUNCED);
        if let Some(id) = subsession {
            self.groups.cache(|cache| cache.insert(session, group, id));
        }
        Ok(subsession)
    }

    /// Opens a subsession if the session has none in a group. Returns [`Reply::Opened`] with its ID,
    /// [`Reply::SessionExpired`] or [`Reply::Full`].
    async fn open_subsession(&self, session: Session, group: GroupId) -> Result<Reply, G::Error> {
        if let Some(session) = self.find_subsession(session, group).await? {
            return Ok(Reply::Opened { session });
        }

        // Rule lock-session.announce: A subsession is announced before it is opened, so that renewals include
        // it.
        let announced = self.acquire_reserved(session, group, ANNOUNCED).await?;
        let Reply::Granted { token } = announced else { return Ok(announced) };

        // Read the TTL after the announcement, because a new TTL reaches only subsessions that are announced.
        let Some(ttl) = self.ttl(session).await? else { return Ok(Reply::SessionExpired) };
        let registration = Registration { subsession: ANNOUNCED, token };
        let reply = self.renew_subsession(session, group, registration, ttl).await?;
        if let Reply::Opened { session: id } = reply {
            self.groups.cache(|cache| cache.insert(session, group, id));
        }
        Ok(reply)
    }

    /// Records a subsession by acquiring a lock with a reserved name in the primary group. With the ID
    /// `ANNOUNCED`, this announces the subsession. With a real ID, it registers the subsession.
    async fn acquire_reserved(
        &self,
        session: Session,
        group: GroupId,
        subsession: SessionId,
    ) -> Result<Reply, G::Error> {
        let name = registration_name(session, group, subsession);
        let acquire = Command::Acquire { session: session.id, name, wait: Wait::No };
        self.groups.command(session.primary_group, acquire).await
    }

    /// Reads the subsessions of a session from the reserved lock names in its primary group. The result is
    /// empty if the session has ended.
    async fn registrations(&self, session: Session) -> Result<BTreeMap<GroupId, Registration>, G::Error> {
        let mut by_group = BTreeMap::new();
        let mut after = Some(registration_prefix(session));

        // Each page of locks starts after the last name of the previous page.
        while after.is_some() {
            let query = self.groups.query(session.primary_group, Query::Locks { after });
            let QueryReply::Locks(page) = query.await? else { break };
            let is_page_full = page.len() == PAGE_LEN;
            after = if is_page_full { page.last().map(|last| last.name.clone()) } else { None };

            for HeldLock { name, owner, .. } in page {
                let Some((group, subsession)) = parse_registration(session, &name) else {
                    return Ok(by_group);
                };
                let registration = Registration { subsession, token: owner.token };
                let first = by_group.entry(group).or_insert(registration);
                // Rule lock-session.first: The first registration counts, since its subsession may have
                // locks.
                if first.subsession == ANNOUNCED || registration.token < first.token {
                    *first = registration;
                }
            }
        }
        Ok(by_group)
    }
}

/// Prefix of the lock names that register the subsessions of a session.
fn registration_prefix(session: Session) -> Name {
    reserved_name(&[session.id.get()])
}

fn registration_name(session: Session, group: GroupId, subsession: SessionId) -> Name {
    reserved_name(&[session.id.get(), group.get(), subsession.get()])
}

/// Extracts the group and the subsession ID from a reserved lock name. Returns `None` if the name is not a
/// registration of `session`.
fn parse_registration(session: Session, name: &Name) -> Option<(GroupId, SessionId)> {
    let numbers = name.strip_prefix(&*registration_prefix(session))?;
    let (group, id) = numbers.split_first_chunk::<8>()?;
    let group = GroupId::new(u64::from_be_bytes(*group));
    let id = SessionId::new(u64::from_be_bytes(id.try_into().ok()?));
    Some((group, id))
}

/// Builds a lock name from the reserved prefix and `numbers`, of which there may be at most three.
fn reserved_name(numbers: &[u64]) -> Name {
    let mut bytes = REGISTRATION_PREFIX.to_vec();
    bytes.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
    let Some(name) = Name::new(bytes) else { unreachable!("a prefix of 16 bytes and three numbers fit") };
    name
}

#[cfg(test)]
mod tests;
