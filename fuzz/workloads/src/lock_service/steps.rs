//! Translates stamps, the replies and notifications of the lock table, and the status of holders into steps
//! of `Lease.tla`.

use super::Command;
use super::workload::KEYS;
use crate::checks::refusal;
use crate::checks::replicated::{Stamp, fastest_micros};
use quorate::lock_service::{LockOptions, Name, Notification, Reply, SessionId};
use quorate::{Index, Term};
use quorate_sim::{BrokenInvariant, Check};
use quorate_specification::Conformance;
use quorate_specification::lease::{Constants, Lease, Limit, Lock, Micros, Step};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

/// The clock of a holder may lose 1 %.
const DRIFT: u64 = 100;
/// Stands for all greater limits, since the integers of TLA+ tools have 32 bits.
const MAX_LIMIT: u32 = 1_000;

/// The limit and the delay of a request.
type Terms = (Limit, Micros);

#[derive(Debug)]
pub(super) struct Steps {
    state: Conformance<Lease>,
    term: Term,
    /// The clients that have a holder.
    holders: BTreeSet<u64>,
    /// The real times at which the last entry may have been stamped. The specification has the first one.
    stamped: RangeInclusive<Micros>,
    /// The same times for the last entry that has opened or renewed each session.
    renewed: BTreeMap<u64, RangeInclusive<Micros>>,
    /// The requests that wait for a lock.
    waits: BTreeMap<(SessionId, Lock), Terms>,
    /// Steps of holders, each with an entry that comes before it. A node may report an entry before the
    /// reference has it.
    deferred: VecDeque<(Index, Step)>,
}

impl Steps {
    pub(super) fn new() -> Self {
        Self {
            state: Conformance::new(&Constants { drift: DRIFT, ..Constants::default() }),
            term: Term::default(),
            holders: BTreeSet::new(),
            stamped: 0..=0,
            renewed: BTreeMap::new(),
            waits: BTreeMap::new(),
            deferred: VecDeque::new(),
        }
    }

    pub(super) fn on_call(&mut self, holder: u64) {
        self.holders.insert(holder);
    }

    /// A holder takes a step, and may have heard of the entries up to `reported`.
    pub(super) fn on_holder(&mut self, reported: Index, step: Step) -> Check {
        self.deferred.push_back((reported, step));
        self.take_deferred()
    }

    /// The next entry with a stamp is committed.
    pub(super) fn on_stamp(&mut self, index: Index, stamp: &Stamp) -> Check {
        let (last, time) = (self.state.last(), stamp.time.as_micros());
        if std::mem::replace(&mut self.term, stamp.term) != stamp.term {
            self.take(Step::Elect(stamp.waits_at.is_none_or(|applied| applied.get() >= last.index)))?;
        }
        if stamp.waits_at.is_none() && !self.state.is_running() {
            self.take(Step::Start)?;
        }
        // Only an interval is known. The earliest possible time in it leaves the most time for later entries.
        let earliest = fastest_micros(stamp.earliest);
        let at = earliest.max(last.at + time.saturating_sub(last.time)).min(stamp.latest_micros());
        self.stamped = at..=stamp.latest_micros();
        self.take(Step::Stamp(index.get(), time, at))
    }

    /// The table has applied that entry. Its notifications do not tell the tick from the command, so they are
    /// taken in an order that fits both: locks become free, and then they are granted.
    pub(super) fn on_applied(
        &mut self,
        executed: Option<(&Command, &Reply)>,
        notifications: &[Notification],
    ) -> Check {
        for notification in notifications {
            if let Notification::Expired { session } = notification {
                self.take(Step::End(session.get()))?;
            }
        }
        let closed = executed.map(|(command, reply)| self.on_command(command, reply)).transpose()?.flatten();
        // A session may get a lock in the entry that closes it.
        let is_for_closed = |one: &&Notification| {
            matches!(
                one,
                Notification::Granted { session, .. } if Some(*session) == closed
            )
        };
        notifications.iter().filter(is_for_closed).try_for_each(|one| self.on_notification(one))?;
        closed.into_iter().try_for_each(|session| self.take(Step::Close(session.get())))?;
        notifications
            .iter()
            .filter(|one| !is_for_closed(one))
            .try_for_each(|one| self.on_notification(one))?;
        executed.into_iter().try_for_each(|(command, reply)| self.on_acquire(command, reply))?;
        self.take_deferred()
    }

    /// Takes any command but a request for a lock. Returns the session that it closes.
    fn on_command(&mut self, command: &Command, reply: &Reply) -> Result<Option<SessionId>, BrokenInvariant> {
        match (command, reply) {
            (&Command::Open { client, ttl }, &Reply::Opened { session }) => {
                self.take(Step::Open(session.get(), ttl.into()))?;
                let is_new = self.renewed.insert(session.get(), self.stamped.clone()).is_none();
                // The erratic client has no holder.
                if is_new && !self.holders.contains(&client) {
                    self.take(Step::Waive(session.get()))?;
                }
            }
            (Command::Renew { session }, Reply::Renewed) => {
                self.take(Step::Renew(session.get()))?;
                self.renewed.insert(session.get(), self.stamped.clone());
            }
            (Command::Release { session, name, token }, Reply::Released) => {
                self.take(Step::Release(session.get(), lock(name), token.get()))?;
            }
            (Command::Update { options, session, name, token }, Reply::Updated) => {
                let (limit, delay) = terms(options);
                self.take(Step::Update(session.get(), lock(name), token.get(), limit, delay))?;
            }
            (&Command::Close { session }, _) if self.state.is_open(session.get()) => {
                return Ok(Some(session));
            }
            _ => {}
        }
        Ok(None)
    }

    fn on_acquire(&mut self, command: &Command, reply: &Reply) -> Check {
        let Some((session, name)) = command.acquires() else { return Ok(()) };
        let (s, l) = (session.get(), lock(name));
        let (limit, delay) =
            if let Command::AcquireWith { options, .. } = command { terms(options) } else { (1, 0) };
        if let Reply::Queued { .. } = reply {
            self.waits.entry((session, l)).or_insert((limit, delay));
        }
        let Reply::Granted { token } = reply else { return Ok(()) };
        let is_repeated =
            self.state.own(s, l).is_some_and(|own| own.token == token.get() && own.limit <= limit);
        if is_repeated { Ok(()) } else { self.take(Step::Grant(s, l, token.get(), limit, delay)) }
    }

    fn on_notification(&mut self, notification: &Notification) -> Check {
        match *notification {
            Notification::Granted { session, ref name, token } => {
                // A grant without a request tolerates not even itself.
                let (limit, delay) = self.waits.remove(&(session, lock(name))).unwrap_or_default();
                self.take(Step::Grant(session.get(), lock(name), token.get(), limit, delay))?;
            }
            Notification::TimedOut { session, ref name } | Notification::Cancelled { session, ref name } => {
                self.waits.remove(&(session, lock(name)));
            }
            Notification::Closed { session } => self.take(Step::End(session.get()))?,
            Notification::Expired { .. } | Notification::Changed { .. } => {}
            _ => unreachable!("this check does not know that notification"),
        }
        Ok(())
    }

    /// A call that was sent within the interval of a stamp may have preceded that stamp. The specification
    /// has the start of the interval for the stamp, so it gets that time for the call too.
    fn align_with_renewal(&self, step: Step) -> Step {
        let Step::Rely(session, lock, token, sent, length) = step else { return step };
        match self.renewed.get(&session) {
            Some(times) if times.contains(&sent) => Step::Rely(session, lock, token, *times.start(), length),
            Some(_) | None => step,
        }
    }

    fn take_deferred(&mut self) -> Check {
        while let Some(&(after, step)) = self.deferred.front()
            && after.get() <= self.state.last().index
        {
            self.deferred.pop_front();
            self.take(self.align_with_renewal(step))?;
        }
        Ok(())
    }

    fn take(&mut self, step: Step) -> Check {
        self.state.take(&step).map_err(|claim| refusal(claim, format_args!("{step:?}")))
    }
}

/// The number of a lock.
pub(super) fn lock(name: &Name) -> Lock {
    KEYS.iter().position(|key| *key.as_bytes() == **name).expect("the workload has these locks only")
}

fn terms(options: &LockOptions) -> Terms {
    (options.max_holders.get().min(MAX_LIMIT) as Limit, options.delay.map_or(0, u64::from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::lock_service::{Token, Ttl, Wait};
    use quorate::{Instant, Timestamp};
    use std::time::Duration;

    /// A holder has opened its session in an entry that was stamped between 1 and 2 ms, and has a lock.
    fn granted() -> Steps {
        let session = SessionId::new(1);
        let ttl = Ttl::new(Duration::from_secs(1)).expect("it is valid");
        let name = Name::new(KEYS[0]).expect("it is short");
        let entries = [
            (Command::Open { client: 7, ttl }, Reply::Opened { session }),
            (Command::Acquire { session, name, wait: Wait::No }, Reply::Granted { token: Token::new(2) }),
        ];

        let mut steps = Steps::new();
        steps.on_call(7);
        for (index, (command, reply)) in (1..).zip(&entries) {
            let stamp = Stamp {
                time: Timestamp::default(),
                term: Term::new(1),
                earliest: Instant::from_micros(1_000 * index),
                latest: Instant::from_micros(1_000 * (index + 1)),
                waits_at: None,
            };
            steps.on_stamp(Index::new(index), &stamp).expect("the stamps are in order");
            steps.on_applied(Some((command, reply)), &[]).expect("the table may do that");
        }
        steps
    }

    #[test]
    fn holder_counts_from_no_later_time_than_that_of_its_entry() {
        let rely = |sent| granted().on_holder(Index::new(2), Step::Rely(1, 0, 2, sent, 900_000));
        assert!(rely(500).is_ok());
        assert!(rely(2_000).is_ok());
        assert!(rely(2_100).is_err());
    }
}
