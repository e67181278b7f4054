//! Saga table: commands, queries, time and invariants.

#[cfg(feature = "alloc")]
mod ended;

use super::progress::{Saga, State};
use super::query::merge_by;
use super::{Command, Notification, Query, QueryReply, Reply, SagaStatus, SagaSummary, Text, Work};
use crate::base::rows::{Column, Positions, Row, Rows};
use crate::codec::{BufferFull, Malformed, Sink, VERSION, decode, encode};
use crate::lock_service::Name;
use crate::lock_service::snapshot::{decode_rows, encode_rows};
use crate::space::{Fixed, List};
use crate::{Application, CommandIndex, EntryMeta, LimitsHash, Space, Timestamp};
use core::cmp::Ordering;

/// Replicated state of a saga service: sagas with their steps, and the leases of workers.
///
/// The table has capacity for `STEPS` steps of all sagas together, and a saga has at most `LENGTH` steps.
/// These limits must be the same on every replica. [Outcomes](super#ended-sagas) have a limit of their own.
/// `S` selects inline or heap storage, and `T` the type of names and results.
///
/// ```
/// use core::time::Duration;
/// use quorate::lock_service::{Name, Ttl};
/// use quorate::saga::{Answer, Command, Operation, Reply, SagaTable, Step, Task, Work};
/// use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
///
/// let mut table = <SagaTable>::default();
/// let mut entry = 0;
/// let mut apply = |command| {
///     entry += 1;
///     let now = EntryMeta::new(CommandIndex::new(entry), Timestamp::default());
///     table.tick(now);
///     table.apply(now, &command)
/// };
/// let text = |text: &str| Name::new(text).expect("short enough");
/// let step = |queue| Step { queue: text(queue), payload: text("two seats") };
/// let claim = |queue| Command::Claim { worker: text("w1"), ttl: Ttl::MAX, work: Work::Queue(text(queue)) };
/// let answer = |task: Task, answer| Command::Answer { saga: task.saga, token: task.token, answer };
///
/// let steps = [step("flights"), step("hotels")].into_iter().collect();
/// let keep = Duration::from_secs(60);
/// let start = Command::Start { saga: text("trip:17"), steps, pivot: None, timeout: None, keep };
/// assert_eq!(apply(start), Reply::Started);
/// assert_eq!(apply(claim("hotels")), Reply::Idle, "the flight comes first");
/// let Reply::Claimed(flight) = apply(claim("flights")) else { panic!("it waits for a worker") };
/// apply(answer(flight, Answer::Done(text("seats 4A and 4B"))));
///
/// // The hotel is full, so the flight is cancelled.
/// let Reply::Claimed(hotel) = apply(claim("hotels")) else { panic!("it waits for a worker") };
/// apply(answer(hotel, Answer::Failed(text("sold out"))));
/// let Reply::Claimed(flight) = apply(claim("flights")) else { panic!("it waits for a worker") };
/// assert_eq!((flight.operation, flight.result), (Operation::Compensation, Some(text("seats 4A and 4B"))));
/// ```
#[derive(Debug)]
pub struct SagaTable<
    S: Space = Fixed<4, 64>,
    T: Text = Name,
    const STEPS: usize = 16,
    const LENGTH: usize = 4,
> {
    /// The sagas that are whole, sorted by name.
    sagas: S::GrowingRows<Saga<S, T, LENGTH>, STEPS>,
    /// The event that each saga waits for: a time, a worker or an operator. The list has one item for each
    /// saga, and is sorted.
    agenda: S::GrowingRows<AgendaItem<T>, STEPS>,
    /// Deadlines and names of the sagas that can still time out, sorted.
    deadlines: S::Rows<(Timestamp, T), STEPS>,
    step_count: usize,
    /// Queues of the steps that became ready in the last entry.
    ready: S::Items<T, STEPS>,
    #[cfg(feature = "alloc")]
    ended: S::HeapOnly<ended::Ended<S, T, LENGTH>>,
}

/// Finds the sagas with a status.
const STATUS: Column = Column(0);
/// The first byte of the snapshot of a table that keeps outcomes.
const VERSION_WITH_OUTCOMES: u8 = 2;

/// The event that a saga waits for. The derived order puts the sagas that wait for a time first, sorted by
/// that time. The sagas that wait for a worker follow, sorted by queue and then by how long they have waited.
/// The sagas in doubt come last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AgendaItem<T> {
    Due { at: Timestamp, saga: T },
    Ready { queue: T, since: CommandIndex, saga: T },
    InDoubt { saga: T },
}

impl<T: Text> AgendaItem<T> {
    /// The agenda item for the current state of a saga: the queue in which it waits, or the time of its next
    /// timer.
    fn of<S: Space, const LENGTH: usize>(Saga { name, state, .. }: &Saga<S, T, LENGTH>) -> Self {
        match state {
            State::Ready { queue, since } => {
                Self::Ready { queue: queue.clone(), since: *since, saga: name.clone() }
            }
            State::Running { expires_at: at, .. }
            | State::Paused { until: at }
            | State::Ended { until: at } => Self::Due { at: *at, saga: name.clone() },
            State::InDoubt => Self::InDoubt { saga: name.clone() },
        }
    }
}

impl<T: Text> Row for AgendaItem<T> {
    fn compare(&self, other: &Self) -> Ordering {
        self.cmp(other)
    }
}

impl<T: Text> Row for (Timestamp, T) {
    fn compare(&self, other: &Self) -> Ordering {
        self.cmp(other)
    }
}

impl<S: Space, T: Text, const LENGTH: usize> Row for Saga<S, T, LENGTH> {
    fn key(&self, column: Column) -> Option<u64> {
        (column == STATUS).then(|| self.status() as u64)
    }

    fn compare(&self, other: &Self) -> Ordering {
        self.name.cmp(&other.name)
    }
}

fn position_of<R: Row>(rows: &impl Rows<R>, row: &R) -> Option<usize> {
    rows.search(|other| other.compare(row)).map(|(position, _)| position)
}

fn deadline_of<S: Space, T: Text, const LENGTH: usize>(saga: &Saga<S, T, LENGTH>) -> Option<(Timestamp, T)> {
    saga.deadline().map(|at| (at, saga.name.clone()))
}

impl<S: Space, T: Text, const STEPS: usize, const LENGTH: usize> SagaTable<S, T, STEPS, LENGTH> {
    /// Number of steps of all sagas, without those of outcomes.
    pub const fn step_count(&self) -> usize {
        self.step_count
    }

    /// All sagas in the order of their names.
    pub fn sagas(&self) -> impl Iterator<Item = SagaSummary<T>> {
        self.list(None, None)
    }

    /// The sagas whose names sort after `after`, in that order. If `status` is set, only sagas with that
    /// status are included. On the heap, each item takes at most logarithmic time.
    pub fn list(
        &self,
        status: Option<SagaStatus>,
        after: Option<&T>,
    ) -> impl Iterator<Item = SagaSummary<T>> {
        let first = after.map_or(0, |after| self.sagas.bisect(|saga| saga.name <= *after));
        let find_from = move |position| match status {
            Some(status) => self.sagas.find(STATUS, status as u64, position..self.sagas.count()),
            None => Some(position),
        };
        let positions = core::iter::successors(find_from(first), move |position| find_from(position + 1));
        let whole = positions.map_while(|position| self.sagas.at(position)).map(Saga::summary);

        let outcomes = cfg_select! {
            feature = "alloc" => {
                self.outcomes()
                    .map(|outcomes| outcomes.list(status, after.map(|after| &**after)))
                    .into_iter()
                    .flatten()
                    .map(super::outcomes::Outcome::summary)
            }
            _ => { core::iter::empty() }
        };
        merge_by(whole, outcomes, |whole, outcome| whole.saga < outcome.saga)
    }

    /// Returns true if a saga has this name.
    pub fn contains(&self, name: &T) -> bool {
        #[cfg(feature = "alloc")]
        if self.has_outcome(name) {
            return true;
        }
        self.find(name).is_some()
    }

    /// Returns true if a saga has this name, and has not ended.
    pub fn is_running(&self, name: &T) -> bool {
        self.find(name).is_some_and(|(_, saga)| !matches!(saga.state, State::Ended { .. }))
    }

    /// Number of steps that wait for a worker in a queue.
    pub fn ready_steps(&self, queue: &T) -> usize {
        self.skip_queues(|other| other <= queue) - self.skip_queues(|other| other < queue)
    }

    /// The sagas that a tick at this time changes or removes, without outcomes. A name can occur twice.
    pub fn due(&self, now: Timestamp) -> impl Iterator<Item = &T> {
        let scheduled = self.agenda.all().map_while(move |item| match item {
            AgendaItem::Due { at, saga } => (*at <= now).then_some(saga),
            AgendaItem::Ready { .. } | AgendaItem::InDoubt { .. } => None,
        });
        let timed_out = self.deadlines.all().map_while(move |(at, saga)| (*at <= now).then_some(saga));
        scheduled.chain(timed_out)
    }

    /// Removes a saga in any state, for an operator. Its remaining actions and compensations never run.
    /// Returns false if the saga does not exist.
    pub fn remove(&mut self, now: EntryMeta, name: &T) -> bool {
        #[cfg(feature = "alloc")]
        if self.outcomes_mut().and_then(|outcomes| outcomes.remove(name)).is_some() {
            return true;
        }
        let updated = self.update(now, name, |saga| saga.state = State::Ended { until: now.time });
        updated.is_some()
    }

    /// Prepares the table for a new cluster: puts each saga [in doubt](super::Decision), unless an entry up
    /// to `committed` has decided it. A restore or a recovery calls this before the first new entry.
    ///
    /// A saga is decided when it begins to compensate, or when its pivot is done. Without a pivot, its last
    /// step counts.
    ///
    /// # Panics
    /// The table keeps outcomes, and has applied a decision after `committed` without `begin_recovery`.
    pub fn doubt_decisions_after(&mut self, committed: CommandIndex) {
        #[cfg(feature = "alloc")]
        self.reopen_decided_after(committed);

        for position in 0..self.sagas.count() {
            self.sagas.update(position, |saga| saga.doubt_decision_after(committed));
        }
        self.rebuild_schedule();
    }

    /// Returns true if any saga is in doubt.
    pub fn has_doubts(&self) -> bool {
        matches!(self.agenda.at(self.agenda.count().saturating_sub(1)), Some(AgendaItem::InDoubt { .. }))
    }

    /// Checks all invariants. The check reads all sagas, so the table itself runs it only after restoring a
    /// snapshot. The simulator and the tests run it after each entry.
    ///
    /// # Errors
    /// The rule that is broken.
    pub fn check_invariants(&self) -> Result<(), &'static str> {
        if !self.sagas.all().is_sorted_by(|left, right| left.name < right.name) {
            return Err("sagas are sorted by name, without duplicates");
        }

        let step_count: usize = self.sagas.all().map(|saga| saga.steps.len()).sum();
        // A recovery returns outcomes to the running sagas, whatever their number.
        let is_within_limit = self.keeps_outcomes() || step_count.max(self.sagas.count()) <= STEPS;
        if !is_within_limit || self.step_count != step_count {
            return Err("the steps are counted, and within the limit");
        }

        let is_scheduled = |saga| position_of(&self.agenda, &AgendaItem::of(saga)).is_some();
        if self.agenda.count() != self.sagas.count() || !self.sagas.all().all(is_scheduled) {
            return Err("each saga has one place in the agenda");
        }

        let mut deadlines = self.sagas.all().filter_map(deadline_of);
        if self.deadlines.count() != deadlines.clone().count()
            || !deadlines.all(|deadline| position_of(&self.deadlines, &deadline).is_some())
        {
            return Err("the deadlines are those of the sagas that can time out");
        }

        if self.keeps_outcomes() && self.sagas.all().any(|saga| matches!(saga.state, State::Ended { .. })) {
            return Err("an ended saga has only its outcome");
        }

        self.sagas.all().try_for_each(Saga::check_invariants)
    }

    /// Adds a new saga, and schedules its first step and its deadline. Repeating the start of an existing
    /// saga with the same steps has no effect.
    fn start(&mut self, saga: Saga<S, T, LENGTH>) -> Reply<T> {
        if let Some((_, existing)) = self.find(&saga.name) {
            return if existing.has_steps_of(&saga) { Reply::Started } else { Reply::Exists };
        }
        let step_count = saga.steps.len();
        if self.step_count + step_count > STEPS || self.sagas.count() >= STEPS {
            return Reply::Full;
        }

        let item = AgendaItem::of(&saga);
        let deadline = deadline_of(&saga);
        let inserted = self.sagas.insert_sorted(saga);
        if inserted.is_err() {
            return Reply::Full;
        }
        self.step_count += step_count;

        self.schedule(item);
        if let Some(deadline) = deadline {
            let inserted = self.deadlines.insert_sorted(deadline);
            assert!(inserted.is_ok(), "a saga has at most one deadline");
        }
        Reply::Started
    }

    /// Changes a saga, and updates the agenda and the deadlines to match. Removes the saga if it has ended
    /// and has been kept long enough, or if its outcome replaces it. Returns `None` unless the saga is whole.
    fn update<R>(
        &mut self,
        now: EntryMeta,
        name: &T,
        change: impl FnOnce(&mut Saga<S, T, LENGTH>) -> R,
    ) -> Option<R> {
        let (saga_index, saga) = self.find(name)?;
        let old_item = AgendaItem::of(saga);
        let old_deadline = deadline_of(saga);
        let old_decision = saga.decision();

        let result = self.sagas.update(saga_index, |saga| {
            let result = change(saga);
            if saga.decision() != old_decision {
                // Rule saga.doubt.tail: A recovery has to know which entry has decided a saga.
                saga.decided_in = now.index;
            }
            result
        })?;
        let saga = self.sagas.at(saga_index)?;

        // A change can only remove a deadline. It never adds or moves one.
        if let Some(old_deadline) = old_deadline
            && saga.deadline().is_none()
            && let Some(position) = position_of(&self.deadlines, &old_deadline)
        {
            let _ = self.deadlines.remove_at(position);
        }

        let new_item = AgendaItem::of(saga);
        let step_count = saga.steps.len();
        let is_due_for_removal = matches!(saga.state, State::Ended { until } if until <= now.time);
        // Rule saga.outcome: An ended saga leaves its capacity to the running ones.
        let becomes_outcome = matches!(saga.state, State::Ended { .. }) && self.keeps_outcomes();
        if old_item == new_item && !is_due_for_removal && !becomes_outcome {
            return Some(result);
        }

        if let Some(position) = position_of(&self.agenda, &old_item) {
            let _ = self.agenda.remove_at(position);
        }
        if is_due_for_removal {
            let _ = self.sagas.remove_at(saga_index);
            self.step_count -= step_count;
        } else if becomes_outcome {
            #[cfg(feature = "alloc")]
            if let Some(saga) = self.sagas.remove_at(saga_index) {
                self.step_count -= step_count;
                self.store_outcome(saga);
            }
        } else {
            self.schedule(new_item);
        }
        Some(result)
    }

    fn rebuild_schedule(&mut self) {
        self.ready.clear();
        self.agenda.remove_all();
        self.deadlines.remove_all();

        // The lists have as many places as there are sagas.
        for saga in self.sagas.all() {
            let _ = self.agenda.insert_sorted(AgendaItem::of(saga));
            let _ = deadline_of(saga).map(|deadline| self.deadlines.insert_sorted(deadline));
        }
    }

    /// Adds an item to the agenda. Queues a notification if the step waits for a worker.
    fn schedule(&mut self, item: AgendaItem<T>) {
        if let AgendaItem::Ready { queue, .. } = &item {
            // Notifications are only hints, so one that does not fit is dropped.
            let _ = self.ready.push(queue.clone());
        }

        let inserted = self.agenda.insert_sorted(item);
        assert!(inserted.is_ok(), "there are as many places as sagas");
    }

    /// The name of the saga whose step has waited longest in a queue.
    fn first_ready(&self, queue: &T) -> Option<&T> {
        let first = self.skip_queues(|other| other < queue);
        match self.agenda.at(first)? {
            AgendaItem::Ready { queue: item_queue, saga, .. } if item_queue == queue => Some(saga),
            AgendaItem::Ready { .. } | AgendaItem::Due { .. } | AgendaItem::InDoubt { .. } => None,
        }
    }

    /// The position in the agenda after the timers, and after the queues for which `is_before` is true.
    fn skip_queues(&self, is_before: impl Fn(&T) -> bool) -> usize {
        self.agenda.bisect(|item| match item {
            AgendaItem::Due { .. } => true,
            AgendaItem::Ready { queue, .. } => is_before(queue),
            AgendaItem::InDoubt { .. } => false,
        })
    }

    fn find(&self, name: &T) -> Option<(usize, &Saga<S, T, LENGTH>)> {
        self.sagas.search(|saga| saga.name.cmp(name))
    }

    fn keeps_outcomes(&self) -> bool {
        cfg_select! {
            feature = "alloc" => self.outcomes().is_some(),
            _ => false,
        }
    }

    /// Reads a snapshot up to its outcomes. Returns its version.
    fn load_rows(&mut self, input: &mut &[u8]) -> Result<u8, Malformed> {
        let version: u8 = decode(input)?;
        if version != VERSION && !(S::IS_ON_HEAP && version == VERSION_WITH_OUTCOMES) {
            return Err(Malformed::Version(version));
        }
        decode_rows(input, &mut self.sagas)?;
        Ok(version)
    }

    /// Derives and checks what a snapshot omits. `rest` follows the snapshot.
    fn finish_loading(&mut self, rest: &[u8]) -> Result<(), Malformed> {
        if !rest.is_empty() {
            return Err(Malformed::Trailing);
        }

        self.step_count = self.sagas.all().map(|saga| saga.steps.len()).sum();
        self.rebuild_schedule();

        self.check_invariants().map_err(|_| Malformed::Content)
    }
}

impl<S: Space, T: Text, const STEPS: usize, const LENGTH: usize> Application
    for SagaTable<S, T, STEPS, LENGTH>
{
    const USES_WALL_TIME: bool = false;

    type Command = Command<T, LENGTH>;
    type Reply = Reply<T>;
    type Query = Query<T>;
    type QueryReply = QueryReply<T, LENGTH>;
    type Notification = Notification<T>;

    fn tick(&mut self, now: EntryMeta) {
        self.ready.clear();
        #[cfg(feature = "alloc")]
        if let Some(outcomes) = self.outcomes_mut() {
            outcomes.expire(now.time);
        }

        while let Some((due_at, saga)) = self.deadlines.at(0)
            && *due_at <= now.time
        {
            let name = saga.clone();
            self.update(now, &name, |saga| saga.on_deadline(now));
        }

        while let Some(AgendaItem::Due { at: due_at, saga }) = self.agenda.at(0)
            && *due_at <= now.time
        {
            let name = saga.clone();
            self.update(now, &name, |saga| saga.on_due(now));
        }
    }

    fn apply(&mut self, now: EntryMeta, command: &Command<T, LENGTH>) -> Reply<T> {
        #[cfg(feature = "alloc")]
        if let Some(reply) = self.apply_to_outcome(now, command) {
            return reply;
        }

        match command {
            #[cfg(feature = "alloc")]
            Command::KeepOutcomes { max_bytes, overrides } if S::IS_ON_HEAP => {
                self.keep_outcomes(now, *max_bytes, *overrides);
                Reply::Accepted
            }
            Command::KeepOutcomes { .. } => Reply::Full,
            Command::Start { saga, steps, pivot, timeout, keep } => {
                let reply = self.start(Saga::new(now, saga, steps, *pivot, *timeout, *keep));
                // A saga without steps has ended already.
                if steps.is_empty() && self.keeps_outcomes() {
                    self.update(now, saga, |_| ());
                }
                reply
            }
            Command::Claim { worker, ttl, work } => {
                let name = match work {
                    Work::Queue(queue) => self.first_ready(queue).cloned(),
                    Work::Saga(name) => Some(name.clone()),
                };
                match name {
                    Some(name) => {
                        let task = self.update(now, &name, |saga| saga.claim(now, worker, *ttl));
                        task.flatten().map_or(Reply::Idle, Reply::Claimed)
                    }
                    None => Reply::Idle,
                }
            }
            Command::Renew { saga, token, ttl } => {
                self.update(now, saga, |saga| saga.renew(now, *token, *ttl)).unwrap_or(Reply::Stale)
            }
            Command::Answer { saga, token, answer } => {
                match self.update(now, saga, |saga| saga.answer(now, *token, answer)) {
                    Some(true) => Reply::Accepted,
                    Some(false) | None => Reply::Stale,
                }
            }
            Command::Abort { saga } => match self.update(now, saga, |saga| saga.abort(now)) {
                Some(true) => Reply::Accepted,
                Some(false) => Reply::TooLate,
                None => Reply::Stale,
            },
            Command::Resolve { saga, decision } => {
                match self.update(now, saga, |saga| saga.resolve(now, *decision)) {
                    Some(true) => Reply::Accepted,
                    Some(false) | None => Reply::Stale,
                }
            }
        }
    }

    fn next_notification(&mut self) -> Option<Notification<T>> {
        let last = self.ready.len().checked_sub(1)?;
        self.ready.remove(last).map(|queue| Notification { queue })
    }

    fn deadline(&self) -> Option<Timestamp> {
        let next_timer = match self.agenda.at(0) {
            Some(AgendaItem::Due { at, .. }) => Some(*at),
            Some(AgendaItem::Ready { .. } | AgendaItem::InDoubt { .. }) | None => None,
        };
        let next_timeout = self.deadlines.at(0).map(|(deadline, _)| *deadline);
        let deadlines = next_timer.into_iter().chain(next_timeout);
        #[cfg(feature = "alloc")]
        let deadlines = deadlines.chain(self.outcomes().and_then(super::outcomes::Outcomes::deadline));
        deadlines.min()
    }

    fn query(&self, _: Timestamp, query: &Query<T>) -> QueryReply<T, LENGTH> {
        match query {
            Query::Saga { saga } => {
                let whole = self.find(saga).map(|(_, saga)| saga);
                let found = whole.map(|saga| (saga.summary(), saga.steps.iter().cloned().collect()));
                #[cfg(feature = "alloc")]
                let found = found.or_else(|| {
                    let outcome = self.outcomes()?.get(saga)?;
                    Some((outcome.summary(), outcome.steps().collect()))
                });
                QueryReply::Saga(found)
            }
            Query::Sagas { status, after } => {
                QueryReply::Sagas(self.list(*status, after.as_ref()).take(super::PAGE_LEN).collect())
            }
            Query::Ready { queue } => QueryReply::Ready(self.first_ready(queue).is_some()),
        }
    }

    /// The snapshot has a version, the sagas with their steps, and in version 2 the outcomes. The agenda and
    /// the deadlines are rebuilt from the sagas.
    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        #[cfg(feature = "alloc")]
        if let Some(outcomes) = self.outcomes() {
            self.write_head(sink)?;
            return outcomes.share().encode(sink);
        }
        encode(&VERSION, sink)?;
        encode_rows(&self.sagas, sink)
    }

    #[cfg(feature = "alloc")]
    fn freeze(&self, _: u8) -> Option<crate::FrozenSnapshot> {
        Some(alloc::boxed::Box::new(self.frozen()?))
    }

    fn load_snapshot(&mut self, mut bytes: &[u8]) -> Result<(), Malformed> {
        #[cfg_attr(not(feature = "alloc"), expect(unused_variables))]
        let version = self.load_rows(&mut bytes)?;
        #[cfg(feature = "alloc")]
        self.load_outcomes(version, &mut bytes)?;
        self.finish_loading(bytes)
    }

    #[cfg(feature = "alloc")]
    fn passes_dry_run(bytes: &[u8]) -> bool {
        Self::check_snapshot(bytes).is_ok()
    }

    fn limits(_: u8) -> LimitsHash {
        LimitsHash::NONE.with(STEPS as u64)
    }
}

impl<S: Space, T: Text, const STEPS: usize, const LENGTH: usize> Default for SagaTable<S, T, STEPS, LENGTH> {
    fn default() -> Self {
        Self {
            sagas: S::GrowingRows::default(),
            agenda: S::GrowingRows::default(),
            deadlines: S::Rows::default(),
            step_count: 0,
            ready: S::Items::default(),
            #[cfg(feature = "alloc")]
            ended: S::HeapOnly::default(),
        }
    }
}
