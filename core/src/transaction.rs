//! Transactions over several Raft groups: all operations of a transaction take effect, or none.
//!
//! Each group is a [`Replicated`] [`Participant`], which adds a lock manager and transaction records to the
//! application. Each node hosts all groups ([`MultiRaft`]) and coordinates the transactions of its clients.
//! The protocol is two-phase commit. The participants are groups, and the decision is an entry in the log of
//! a group, so the failure of a single node cannot block a transaction.
//! `docs/protocols/reference/two-phase-commit.md` compares this module with [`two_phase`](crate::two_phase).
//!
//! # Guarantees
//!
//! - *Atomicity*: a transaction commits in all its groups or in none.
//! - *Strict serializability* of transactions, commands and queries, over all groups.
//! - *Termination*: each accepted request gets one [`Outcome`]. Once each group has a quorum, all groups end
//!   a transaction with the same decision, even if its coordinator has crashed.
//!
//! # How a transaction runs
//!
//! The node that accepts the request is the *coordinator*. One of the groups is the *commit group*. The
//! transaction commits when that group applies [`Command::PrepareAndDecide`] successfully.
//!
//! ```text
//! coordinator
//!   Preparing --------------> PreparingAndDeciding     all groups but the commit group are prepared
//!   PreparingAndDeciding ---> PreparingCommitGroup     the keys are locked in the commit group
//!   PreparingCommitGroup ---> Deciding                 the commit group has got its locks
//!   (each phase) -----------> Completing               commit; or abort: a no vote, a timeout, or wounded
//!   Completing -------------> (removed)                all participants have acknowledged the decision
//!
//! participant
//!   WaitingForLocks ---> Prepared              locks granted, vote yes
//!   WaitingForLocks ---> VotedAbort            locks granted, but the application cannot prepare
//!   Prepared ----------> HeuristicDecision     an operator decides
//!   (each state) ------> (removed)             the decision arrives
//! ```
//!
//! # Assumptions and limits
//!
//! The module assumes what [`Replicated`] assumes, and that no node has ID 0, which marks queued commands.
//! The module never compares the clocks of two groups. The keys of a transaction must be known when it
//! starts, and every node hosts every group.

mod command;
mod coordinator;
mod durable_machine;
mod held_commands;
mod participant;
mod requests;
mod task;
mod transactional;

pub use command::{Command, Notification, Query, QueryReply, Reply};
pub use durable_machine::{Settings, spread_leaders};
pub use participant::{InDoubt, Participant};
pub use transactional::Transactional;

use crate::codec::EncodingError;
use crate::lock_manager::Mode;
use crate::multi_raft::output::MultiRaftPlan;
use crate::multi_raft::{self, MultiRaft, WithGroup};
use crate::replicated::output::ReplicatedPlan;
use crate::replicated::{self, Replicated};
use crate::{
    EntryMeta, GroupId, Index, Input, Instant, Machine, NodeId, Output, OutputOf, Rng, Space, SplitPoll,
    TxId, TxTimestamp,
};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;
use held_commands::HeldCommands;
use task::{Task, TaskKey, TaskKind};

/// Key of the application, as the lock manager stores it.
pub type Key = Box<[u8]>;

/// Limit on the operations that are prepared or queued in one group.
const MAX_PENDING_BYTES: usize = 64 << 20;
/// Time in which all participants must vote, and the commit group may decide.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time in the deadline of a decision. The coordinator computes the deadline from its own replica of
/// the commit group, whose time may be behind.
const CLOCK_SLACK: Duration = Duration::from_millis(500);
/// Time after which a group assumes that a coordinator has failed. A prepared participant then starts
/// recovery, a commit group repeats its decision, and a queued request that has its locks but was not
/// executed is dropped. The delay is measured on the group's clock. It is longer than an election, so
/// recovery rarely interrupts a live coordinator. It is shorter than `PREPARE_TIMEOUT`, so a transaction that
/// waits for the locks of a crashed coordinator gets them before its own timeout.
const RECOVERY_DELAY: Duration = Duration::from_secs(1);
/// Bounds of the interval between recovery attempts. Within the bounds, the interval is a quarter of the time
/// that the transaction has been in doubt. The interval grows because each attempt adds log entries, and a
/// lagging follower must be able to catch up.
const RECOVERY_RETRY_MIN: Duration = Duration::from_millis(250);
const RECOVERY_RETRY_MAX: Duration = Duration::from_secs(2);
/// Time that a command, a query or a transaction may wait for locks.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a waiting task checks its group. Tasks have to poll, because the notification that they
/// wait for may be lost when the leader changes.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before the next attempt to send a request that was refused, not confirmed, or held back.
const RESEND_DELAY: Duration = Duration::from_millis(10);
/// Limit on the transactions in one end record.
const MAX_END_BATCH: usize = 64;
/// Limit on the transactions that one node coordinates at a time.
const MAX_COORDINATED: usize = 4096;
/// Limit on this node's single-group requests that wait for locks.
const MAX_QUEUED_REQUESTS: usize = 4096;
/// Limit on the groups in one transaction.
const MAX_PARTICIPANTS: usize = 64;

/// A replicated group with its part of all transactions.
pub type ParticipantGroup<A, S, const SESSIONS: usize, const REPLIES: usize> =
    Replicated<Participant<A>, S, SESSIONS, REPLIES>;

/// Request that a client or a task makes to a group.
type GroupRequest<A> = replicated::Request<Participant<A>>;

type Groups<A, S, const SESSIONS: usize, const REPLIES: usize> =
    MultiRaft<ParticipantGroup<A, S, SESSIONS, REPLIES>>;

/// A node of an application whose state is partitioned into groups. It hosts all groups and coordinates the
/// transactions of its clients.
#[derive(Debug)]
pub struct TransactionManager<A, S, const SESSIONS: usize = 16, const REPLIES: usize = 64>
where
    A: Transactional<Query: Clone>,
    S: Space,
{
    groups: Groups<A, S, SESSIONS, REPLIES>,
    id: NodeId,
    now: Instant,
    rng: Rng,
    /// The last entry that each group had on the disk when this node started.
    restored: BTreeMap<GroupId, Index>,
    /// Latest wound-wait timestamp seen.
    latest_timestamp: TxTimestamp,
    /// ID of the newest task.
    last_task_id: u64,
    /// Work that takes several entries or groups.
    tasks: BTreeMap<u64, Task<A>>,
    /// Number of tasks that coordinate a transaction, including those that send its decision.
    transaction_count: usize,
    /// Single-group requests that wait for locks.
    queued_requests: BTreeSet<Ticket>,
    /// Commands that this node holds back until the queued commands for the same keys have left their group's
    /// wait queue.
    held_commands: BTreeMap<GroupId, HeldCommands<A>>,
    /// Time of the next attempt to send the held commands, if there are any.
    held_due_at: Option<Instant>,
    /// The client's ticket for each held command that has been sent, by the ticket that its group issued.
    held_tickets: BTreeMap<(GroupId, replicated::Ticket), Ticket>,
    /// For each pending request to a group, the ID of the task that made it.
    requests_in_flight: BTreeMap<(GroupId, replicated::Ticket), u64>,
    /// Tasks by transaction, and by the ID of a queued request in its group.
    task_ids: BTreeMap<TaskKey, u64>,
    /// Time of the next check of each task, with the task's ID.
    timers: BTreeSet<(Instant, u64)>,
    /// Outcomes that the application has not received yet.
    outcomes: VecDeque<(Ticket, Outcome<A>)>,
    /// Finished transactions whose records their commit groups may delete.
    end_records: BTreeMap<GroupId, Vec<TxId>>,
    /// Time at which `end_records` are sent in a batch.
    end_records_due_at: Option<Instant>,
    counters: Counters,
}

/// Counts of uncommon events on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Transactions that were restarted because an older one needed their locks.
    pub wounded: u64,
    /// Transactions that missed their deadline or were aborted by recovery.
    pub decided_late: u64,
    /// Recoveries: the times that this node asked a commit group on behalf of a participant in doubt.
    pub recoveries: u64,
    /// Recoveries without a decision, because the commit group keeps too many records.
    pub recoveries_undecided: u64,
    /// Recoveries that ended in an abort, because there was no record of a commit.
    pub presumed_aborts: u64,
    /// Recoveries that ended in a commit.
    pub recovered_commits: u64,
    /// Committed transactions whose decision this node sent again in place of their coordinator.
    pub redelivered_decisions: u64,
    /// Participants that had to wait for locks.
    pub prepares_queued: u64,
    /// Commands and single-group transactions that had to wait for locks.
    pub commands_queued: u64,
    /// Commands and single-group transactions that this node held back, because others were queued.
    pub commands_held: u64,
    /// Queries that had to wait for locks.
    pub queries_queued: u64,
    /// Commands and queries that timed out while they waited for locks.
    pub queue_timeouts: u64,
    /// Steps that a group refused for lack of capacity, or did not confirm.
    pub steps_retried: u64,
}

/// Request to a node.
#[derive(Debug)]
pub enum Request<A: Transactional> {
    /// Command of one group.
    Command {
        /// The group that has all keys of the command.
        group: GroupId,
        /// The command, which is queued if a transaction has locked one of its keys.
        command: A::Command,
    },
    /// Query of one group. It never reads undecided writes.
    Query {
        /// The group that has all keys of the query.
        group: GroupId,
        /// The query, which waits if a transaction writes one of its keys.
        query: A::Query,
    },
    /// Transaction: all write sets take effect, or none.
    Transact {
        /// Operations of each group.
        write_sets: Vec<(GroupId, A::WriteSet)>,
    },
    /// Heuristic decision by an operator, for a participant in doubt whose commit group is lost. If the
    /// commit group decided otherwise, [`Event::HeuristicMixed`] reports it.
    DecideHeuristically {
        /// The participant in doubt. Other groups are not affected.
        group: GroupId,
        /// A transaction that [`TransactionManager::in_doubt`] lists.
        tx: TxId,
        /// True for commit, false for abort.
        commit: bool,
    },
}

/// Identifies an accepted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Ticket {
    /// Request to one group.
    SingleGroup(GroupId, replicated::Ticket),
    /// Transaction over several groups.
    Transaction(u64),
    /// Command for one group that this node holds back while other commands for its keys are queued.
    Held(u64),
}

/// A refused request, unchanged, and the reason.
pub type Refusal<A> = crate::Refusal<Request<A>, Reason>;

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Too many requests are active: retry when some have ended.
    Busy,
    /// Requests wait for the driver to answer an [`Output::Snapshot`]. Retry later. If the reason persists,
    /// the driver has dropped that request.
    SnapshotPending,
    /// The request is larger than a log entry may be.
    TooLarge {
        /// Largest accepted size.
        limit_bytes: usize,
    },
    /// The command or a write set could not be read back from the log.
    Encoding(EncodingError),
    /// The log of the group is full, and no snapshot can replace it.
    Snapshot(replicated::RefusedSnapshot),
    /// This node does not host the group.
    NotHosted(GroupId),
    /// The transaction has no write sets.
    NoParticipants,
    /// Two write sets name this group: merge them.
    DuplicateParticipant(GroupId),
    /// The transaction has too many participants.
    TooManyParticipants {
        /// Largest number of participants.
        limit: usize,
    },
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Busy => replicated::Reason::Busy.fmt(f),
            Self::SnapshotPending => replicated::Reason::SnapshotPending.fmt(f),
            Self::TooLarge { limit_bytes } => replicated::Reason::TooLarge { limit_bytes }.fmt(f),
            Self::Encoding(error) => replicated::Reason::Encoding(error).fmt(f),
            Self::Snapshot(refused) => replicated::Reason::Snapshot(refused).fmt(f),
            Self::NotHosted(group) => write!(f, "this node does not host group {}", group.get()),
            Self::NoParticipants => f.write_str("the transaction has no write sets"),
            Self::DuplicateParticipant(group) => {
                write!(f, "two write sets name group {}: merge them", group.get())
            }
            Self::TooManyParticipants { limit } => write!(f, "a transaction has at most {limit} write sets"),
        }
    }
}

impl core::error::Error for Reason {}

/// Outcome of a request. Each accepted request has one.
#[derive(Debug)]
pub enum Outcome<A: Transactional> {
    /// The command was applied.
    Applied {
        /// Reply of the application.
        reply: A::Reply,
        /// Index and time of the entry.
        entry: EntryMeta,
    },
    /// Reply to a query.
    Queried(A::QueryReply),
    /// The transaction committed.
    Committed {
        /// Result of each participant, in the order of the request.
        results: Vec<A::PreparedResult>,
    },
    /// The transaction aborted.
    Aborted {
        /// The group that voted to abort.
        group: GroupId,
        /// Reason that the application gave.
        reason: A::AbortReason,
    },
    /// The heuristic decision that was applied; `None` if the participant was not in doubt.
    HeuristicDecision(Option<bool>),
    /// The request failed, or its effect is unknown.
    Failed(Failure),
}

/// Reason for a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No quorum confirmed the request in time. The request may still take effect, but at most once.
    TimedOut,
    /// Other transactions held the locks for too long. The request has no effect.
    LockTimeout,
    /// A group has too many locks or pending operations, or its leader has a lower limit for the size of a
    /// request. The request has no effect.
    CapacityExceeded,
}

/// Event for the application.
#[derive(Debug)]
pub enum Event<A>
where
    A: Transactional<Query: Clone>,
{
    /// A request ended.
    Ended {
        /// Ticket of the request.
        ticket: Ticket,
        /// Reported once, on the node that has accepted the request.
        outcome: Outcome<A>,
    },
    /// Notification that the application emitted. Every node reports it.
    Notification {
        /// The group whose application emitted the notification.
        group: GroupId,
        /// A node that loads a snapshot skips the notifications of the entries that the snapshot covers.
        notification: A::Notification,
    },
    /// A heuristic decision contradicts the decision of the commit group (*heuristic mixed* in XA).
    HeuristicMixed {
        /// The group whose state is wrong.
        group: GroupId,
        /// The transaction that the operator has decided.
        tx: TxId,
        /// The operator's decision.
        heuristic_commit: bool,
        /// True if the entry was in the log before the node started. The node has then probably reported the
        /// contradiction before.
        is_replayed: bool,
    },
    /// Event of a group that is neither an outcome nor a notification.
    Group(WithGroup<replicated::Event<Participant<A>>>),
}

impl<A, S, const SESSIONS: usize, const REPLIES: usize> TransactionManager<A, S, SESSIONS, REPLIES>
where
    A: Transactional<Query: Clone>,
    S: Space,
{
    /// The groups of this node.
    pub const fn groups(&self) -> &MultiRaft<ParticipantGroup<A, S, SESSIONS, REPLIES>> {
        &self.groups
    }

    /// Participants in doubt in all groups, as of the last applied entries.
    pub fn in_doubt(&self) -> impl Iterator<Item = InDoubt> {
        self.groups.iter().flat_map(|(group, machine)| machine.application().in_doubt(group))
    }

    /// Transactions that this node coordinates.
    pub const fn transaction_count(&self) -> usize {
        self.transaction_count
    }

    /// Counts of uncommon events since the start.
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    /// Runs after each call from outside. The checks in constant time also run in release builds.
    fn assert_invariants(&self) {
        assert!(self.timers.len() == self.tasks.len(), "each task has one timer, so none is forgotten");
        assert!(self.task_ids.len() <= self.tasks.len(), "an index entry belongs to a task");
        assert!(self.transaction_count <= self.tasks.len(), "each coordinated transaction is a task");
        assert!(
            self.end_records.is_empty() || self.end_records_due_at.is_some(),
            "end records are sent in time"
        );
        assert!(
            self.held_commands.is_empty() || self.held_due_at.is_some(),
            "held commands are sent in time"
        );

        // These checks take linear time.
        if cfg!(debug_assertions) && self.tasks.len() <= 64 {
            let coordinated = self.task_ids.keys().filter(|key| key.is_coordinated());
            assert!(self.transaction_count == coordinated.count(), "transactions are counted");
            for task in self.tasks.values() {
                if let TaskKind::Transaction(transaction) = &task.kind {
                    transaction.assert_invariants();
                }
            }
        }
    }

    /// Sends a client's request to its group. A command is held back on this node instead, if other commands
    /// for the same keys are waiting.
    fn forward(&mut self, group: GroupId, request: GroupRequest<A>) -> Result<Ticket, Refusal<A>> {
        let is_queue_full = self.queued_requests.len() >= MAX_QUEUED_REQUESTS && has_keys(&request);
        let must_hold = self.must_hold(group, &request);
        if is_queue_full || (must_hold && self.is_held_full(group)) {
            return Err(refuse(group, request, self.overload_reason(group)));
        }
        if must_hold {
            return Ok(self.hold(group, request));
        }

        match self.send_request(group, request) {
            Ok((group, ticket)) => Ok(Ticket::SingleGroup(group, ticket)),
            Err((request, reason)) => Err(refuse(group, request, reason)),
        }
    }

    /// Why a group has no capacity for a request.
    fn overload_reason(&self, group: GroupId) -> Reason {
        let is_blocked = self.groups.get(group).is_some_and(|machine| machine.is_blocked_by_snapshot());
        if is_blocked { Reason::SnapshotPending } else { Reason::Busy }
    }

    /// Sends a client's request to its group, or returns it with the reason for its refusal.
    fn send_request(
        &mut self,
        group: GroupId,
        request: GroupRequest<A>,
    ) -> Result<(GroupId, replicated::Ticket), (GroupRequest<A>, Reason)> {
        // Part of each group's capacity is reserved for the requests of tasks, so that clients cannot starve
        // the tasks. A heuristic decision may use that reserve, because all other requests may be waiting for
        // the locks that the decision releases.
        let is_heuristic =
            matches!(request, replicated::Request::Command(Command::DecideHeuristically { .. }));
        let needs_reserve =
            self.groups.get(group).is_some_and(|machine| !machine.has_spare_capacity(&request));
        if needs_reserve && !is_heuristic {
            return Err((request, self.overload_reason(group)));
        }

        let accepted = self.groups.request(self.now, multi_raft::Request { group, request });
        accepted.map_err(|refusal| match refusal {
            multi_raft::Refusal::NotHosted(refused) => (refused.request, Reason::NotHosted(group)),
            multi_raft::Refusal::RefusedByGroup { refusal, .. } => {
                let reason = match refusal.reason {
                    replicated::Reason::Busy
                    | replicated::Reason::Membership(_)
                    | replicated::Reason::Unsupported
                    | replicated::Reason::NeedsUpgrade
                    | replicated::Reason::Exhausted => Reason::Busy,
                    replicated::Reason::SnapshotPending => Reason::SnapshotPending,
                    replicated::Reason::TooLarge { limit_bytes } => Reason::TooLarge { limit_bytes },
                    replicated::Reason::Encoding(error) => Reason::Encoding(error),
                    replicated::Reason::Snapshot(refused) => Reason::Snapshot(refused),
                };
                (refusal.request, reason)
            }
        })
    }
}

/// Builds a refusal that hands the request back in the form in which the client made it.
fn refuse<A: Transactional<Query: Clone>>(
    group: GroupId,
    request: GroupRequest<A>,
    reason: Reason,
) -> Refusal<A> {
    let request = match request {
        replicated::Request::Command(Command::Application(command)) => Request::Command { group, command },
        replicated::Request::Command(Command::OnePhaseCommit(write_set)) => {
            Request::Transact { write_sets: Vec::from([(group, write_set)]) }
        }
        replicated::Request::Command(Command::DecideHeuristically { tx, commit }) => {
            Request::DecideHeuristically { group, tx, commit }
        }
        replicated::Request::Query(Query::Application(query)) => Request::Query { group, query },
        _ => unreachable!("a refusal returns the request of a client"),
    };
    Refusal { request, reason }
}

/// Returns true if the request names at least one key, and so may have to wait for locks.
fn has_keys<A: Transactional<Query: Clone>>(request: &GroupRequest<A>) -> bool {
    let mut is_key_found = false;
    visit_keys(request, &mut |_, _| is_key_found = true);
    is_key_found
}

/// Reports the keys of a client's request.
fn visit_keys<A: Transactional<Query: Clone>>(request: &GroupRequest<A>, visit: &mut dyn FnMut(&[u8], Mode)) {
    match request {
        replicated::Request::Command(Command::Application(command)) => A::command_keys(command, visit),
        replicated::Request::Command(Command::OnePhaseCommit(write_set)) => A::keys(write_set, visit),
        replicated::Request::Query(Query::Application(query)) => A::query_keys(query, visit),
        _ => {}
    }
}

impl<A, S, const SESSIONS: usize, const REPLIES: usize> Machine
    for TransactionManager<A, S, SESSIONS, REPLIES>
where
    A: Transactional<Query: Clone>,
    S: Space,
{
    type Request = Request<A>;
    type Ticket = Ticket;
    type Refusal = Refusal<A>;
    type Message<'a> = <Groups<A, S, SESSIONS, REPLIES> as Machine>::Message<'a>;
    type Record<'a> = <Groups<A, S, SESSIONS, REPLIES> as Machine>::Record<'a>;
    type Event<'a> = Event<A>;

    fn request(&mut self, now: Instant, request: Request<A>) -> Result<Ticket, Refusal<A>> {
        self.now = self.now.max(now);

        let ticket = match request {
            Request::Command { group, command } => {
                self.forward(group, replicated::Request::Command(Command::Application(command)))?
            }
            Request::Query { group, query } => {
                self.forward(group, replicated::Request::Query(Query::Application(query)))?
            }
            Request::DecideHeuristically { group, tx, commit } => {
                let command = Command::DecideHeuristically { tx, commit };
                self.forward(group, replicated::Request::Command(command))?
            }
            Request::Transact { write_sets } => self.transact(write_sets)?,
        };

        self.assert_invariants();
        Ok(ticket)
    }

    fn handle(&mut self, now: Instant, input: Input<Self::Message<'_>>) {
        self.now = self.now.max(now);
        self.groups.handle(now, input);
        self.on_timers();
        self.assert_invariants();
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        loop {
            if let Some((ticket, outcome)) = self.outcomes.pop_front() {
                return Some(Output::Event(Event::Ended { ticket, outcome }));
            }

            let (group, notification) = match self.groups.plan_output()? {
                MultiRaftPlan::Group {
                    group,
                    plan: ReplicatedPlan::RequestCompleted { ticket, outcome },
                    ..
                } => {
                    self.on_group_outcome(group, ticket, outcome);
                    continue;
                }
                MultiRaftPlan::Group { group, plan: ReplicatedPlan::Notification(notification), .. } => {
                    (group, notification)
                }
                plan => {
                    return Some(match self.groups.build_output(plan) {
                        Output::Save(write) => Output::Save(write),
                        Output::Send { to, message } => Output::Send { to, message },
                        Output::Snapshot(request) => Output::Snapshot(request),
                        Output::Event(event) => Output::Event(Event::Group(event)),
                    });
                }
            };

            match notification {
                Notification::Application(notification) => {
                    return Some(Output::Event(Event::Notification { group, notification }));
                }
                Notification::HeuristicMixed { tx, heuristic_commit } => {
                    let applied = self.groups.get(group).map(|machine| machine.applied());
                    let is_replayed = applied <= self.restored.get(&group).copied();
                    let event = Event::HeuristicMixed { group, tx, heuristic_commit, is_replayed };
                    return Some(Output::Event(event));
                }
                notification => self.on_notification(group, notification),
            }
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.first().map(|(due_at, _)| *due_at);
        [self.groups.deadline(), timer, self.end_records_due_at, self.held_due_at].into_iter().flatten().min()
    }
}
