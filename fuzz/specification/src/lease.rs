//! `Lease.tla`, which explains the variables and the actions.

use crate::{Specification, StepVerdict, require};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The ID of a session.
pub type SessionNumber = u64;
/// The number of a lock.
pub type Lock = usize;
/// The index of an entry, which is the token of its grants.
pub type Index = u64;
/// A time or a duration.
pub type Micros = u64;
/// The number of holders that a grant tolerates.
pub type Limit = usize;

/// The constants of the module.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Constants {
    /// All sessions. Only TLA+ needs that limit.
    pub session: BTreeSet<SessionNumber>,
    /// The clock of a holder loses at most one part in so many.
    pub drift: u64,
}

/// An action with its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// There is a new leader, which has applied all stamps in its log or has not.
    Elect(bool),
    /// It applies the first entry of its term.
    Start,
    /// It stamps an entry with a cluster time, at a real time.
    Stamp(Index, Micros, Micros),
    /// The table opens a session with the length of its lease, perhaps again.
    Open(SessionNumber, Micros),
    /// It renews a lease.
    Renew(SessionNumber),
    /// It grants a lock with a token, a limit and a delay.
    Grant(SessionNumber, Lock, Index, Limit, Micros),
    /// It releases a grant.
    Release(SessionNumber, Lock, Index),
    /// It changes the limit and the delay of a grant.
    Update(SessionNumber, Lock, Index, Limit, Micros),
    /// It cuts a lease short for its owner.
    Close(SessionNumber),
    /// It ends a session.
    End(SessionNumber),
    /// A holder relies on a grant from the real time of a call, for a duration on its own clock.
    Rely(SessionNumber, Lock, Index, Micros, Micros),
    /// An owner relies on its lease no more.
    Waive(SessionNumber),
}

/// An entry of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the module explains them")]
pub struct Entry {
    pub index: Index,
    pub time: Micros,
    pub at: Micros,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Leader {
    #[default]
    Elected,
    Waiting,
    Running,
}

#[derive(Clone, Copy, Debug, Default)]
struct SessionLease {
    is_open: bool,
    ttl: Micros,
    expires_at: Micros,
    renewed_at: Micros,
}

/// A lock that a session holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the module explains them")]
pub struct Grant {
    pub session: SessionNumber,
    pub lock: Lock,
    pub token: Index,
    pub limit: Limit,
    pub delay: Micros,
}

/// The state of the module, without `relied`, which only an invariant reads.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    drift: u64,
    last: Entry,
    anchor: Entry,
    leader: Leader,
    leases: BTreeMap<SessionNumber, SessionLease>,
    /// Each grant drops those that are no longer active.
    held: Vec<Grant>,
    granted: BTreeSet<(SessionNumber, Lock, Index)>,
    waived: BTreeSet<SessionNumber>,
}

impl Specification for Lease {
    const MODULE: &'static str = "Lease";
    type Constants = Constants;
    type Step = Step;

    fn new(constants: &Constants) -> Self {
        Self { drift: constants.drift.max(2), ..Self::default() }
    }

    fn constants(&self) -> Constants {
        Constants { session: self.leases.keys().chain(&self.waived).copied().collect(), drift: self.drift }
    }

    fn take(&mut self, step: &Step) -> StepVerdict {
        match *step {
            Step::Elect(true) => (self.leader, self.anchor) = (Leader::Elected, self.last),
            Step::Elect(false) => self.leader = Leader::Elected,
            Step::Start => {
                require(!self.is_running(), "a leader starts its clock once")?;
                (self.leader, self.anchor) = (Leader::Running, self.last);
            }
            Step::Stamp(index, time, at) => self.stamp(Entry { index, time, at })?,
            Step::Open(s, ttl) => {
                if self.leases.contains_key(&s) {
                    self.live(s)?;
                }
                self.extend(s, ttl);
            }
            Step::Renew(s) => self.extend(s, self.live(s)?.ttl),
            Step::Grant(session, lock, token, limit, delay) => {
                self.grant(Grant { session, lock, token, limit, delay })?
            }
            Step::Release(s, l, k) => _ = self.remove(s, l, k)?,
            Step::Update(s, l, k, limit, delay) => {
                let old = self.remove(s, l, k)?;
                let delay = if delay == 0 { old.delay } else { delay };
                self.held.push(Grant { limit: old.limit.max(limit), delay, ..old });
            }
            Step::Close(s) => self.close(s)?,
            Step::End(s) => self.end(s)?,
            Step::Rely(s, l, k, sent, length) => self.rely(s, l, k, sent, length)?,
            Step::Waive(s) => _ = self.waived.insert(s),
        }
        Ok(())
    }
}

// Actions.
impl Lease {
    fn stamp(&mut self, entry: Entry) -> StepVerdict {
        let Self { last, anchor, leader, .. } = *self;
        require(entry.index > last.index && entry.at >= last.at, "entries are stamped in order")?;
        if entry.time > last.time {
            let may_add = leader == Leader::Running || leader == Leader::Elected && anchor == last;
            require(may_add, "a new leader adds time only to the last stamp of its log")?;
            require(
                entry.time - anchor.time <= entry.at - anchor.at,
                "cluster time is not faster than real time",
            )?;
        }
        self.last = Entry { time: entry.time.max(last.time), ..entry };
        match leader {
            Leader::Running => self.anchor = self.last,
            Leader::Elected | Leader::Waiting => self.leader = Leader::Waiting,
        }
        Ok(())
    }

    fn extend(&mut self, s: SessionNumber, ttl: Micros) {
        let expires_at = self.lease(s).expires_at.max(self.last.time.saturating_add(ttl));
        self.leases.insert(s, SessionLease { is_open: true, ttl, expires_at, renewed_at: self.last.at });
    }

    fn grant(&mut self, new: Grant) -> StepVerdict {
        self.live(new.session)?;
        require(new.token == self.last.index, "a token is the index of its entry")?;
        let own = self.own(new.session, new.lock);
        if let Some(own) = own {
            require(new.limit < own.limit, "a repeated request never weakens a lock")?;
            self.has_waived(new.session)?;
        }
        let mut held: Vec<_> =
            self.held.iter().copied().filter(|g| Some(*g) != own && self.is_active(g)).collect();
        held.push(new);
        let mut holders = held.iter().filter(|g| g.lock == new.lock);
        let count = holders.clone().count();
        require(holders.all(|g| count <= g.limit), "the holders of a lock tolerate each other")?;
        self.held = held;
        self.granted.insert((new.session, new.lock, new.token));
        Ok(())
    }

    fn remove(&mut self, s: SessionNumber, l: Lock, k: Index) -> Result<Grant, &'static str> {
        self.has_waived(s)?;
        self.live(s)?;
        let own = self.own(s, l).filter(|own| own.token == k).ok_or("only its token changes a grant")?;
        require(k < self.last.index, "a grant outlasts its entry")?;
        self.held.retain(|g| *g != own);
        Ok(own)
    }

    fn close(&mut self, s: SessionNumber) -> StepVerdict {
        self.has_waived(s)?;
        self.leases.insert(s, SessionLease { expires_at: self.last.time, ..self.live(s)? });
        self.held.iter_mut().filter(|g| g.session == s).for_each(|g| g.delay = 0);
        Ok(())
    }

    fn end(&mut self, s: SessionNumber) -> StepVerdict {
        let lease = self.lease(s);
        require(lease.is_open, "a session ends once")?;
        require(lease.expires_at <= self.last.time, "no session expires before its lease is over")?;
        let is_old = |g: &Grant| g.session != s || g.token < self.last.index;
        require(self.held.iter().all(is_old), "a grant outlasts its entry")?;
        self.leases.insert(s, SessionLease { is_open: false, expires_at: self.last.time, ..lease });
        Ok(())
    }

    fn rely(&self, s: SessionNumber, l: Lock, k: Index, sent: Micros, length: Micros) -> StepVerdict {
        let SessionLease { ttl, renewed_at, .. } = self.lease(s);
        require(!self.waived.contains(&s), "a holder that has stopped does not continue")?;
        require(self.granted.contains(&(s, l, k)), "a holder relies only on its own grant")?;
        require(sent <= renewed_at, "a holder counts from a call that the table has executed")?;
        require((1..=ttl - ttl / self.drift).contains(&length), "a holder leaves a margin for its clock")
    }
}

// Look-ups.
impl Lease {
    /// The last entry.
    pub const fn last(&self) -> Entry {
        self.last
    }

    /// Whether the leader has applied an entry of its term.
    pub fn is_running(&self) -> bool {
        self.leader == Leader::Running
    }

    /// Whether a session has begun and not ended.
    pub fn is_open(&self, s: SessionNumber) -> bool {
        self.lease(s).is_open
    }

    /// The grant of a lock to a session.
    pub fn own(&self, s: SessionNumber, l: Lock) -> Option<Grant> {
        self.held.iter().find(|g| (g.session, g.lock) == (s, l)).copied()
    }

    fn lease(&self, s: SessionNumber) -> SessionLease {
        self.leases.get(&s).copied().unwrap_or_default()
    }

    fn live(&self, s: SessionNumber) -> Result<SessionLease, &'static str> {
        let lease = self.lease(s);
        require(lease.is_open && self.last.time < lease.expires_at, "a session acts only within its lease")?;
        Ok(lease)
    }

    fn has_waived(&self, s: SessionNumber) -> StepVerdict {
        require(self.waived.contains(&s), "a holder stops before it gives up its lock")
    }

    fn is_active(&self, grant: &Grant) -> bool {
        let lease = self.lease(grant.session);
        lease.is_open || self.last.time < lease.expires_at.saturating_add(grant.delay)
    }
}
