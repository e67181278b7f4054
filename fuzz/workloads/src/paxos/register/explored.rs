//! The workload for searches: one register, whose value is the list of all changes.

use super::Space;
use quorate::paxos::Change;
use quorate::paxos::register::{Config, Event, Message, Outcome, Record, Registers, Request, Ticket};
use quorate::paxos::synod::Ballot;
use quorate::{DurableMachine, NodeId};
use quorate_sim::explore::{ExploredWorkload, RequestKind};
use quorate_sim::{At, BrokenInvariant, Check, SubmitResult, Workload, WorkloadContext, ensure};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The machine of a search.
pub type ExploredMachine = Registers<Push, Space, 1>;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Appends its number to the list.
#[derive(Clone, Copy, Debug)]
pub struct Push(u64);

impl Change for Push {
    type Value = Vec<u64>;

    fn apply(&self, list: &Vec<u64>) -> Option<Vec<u64>> {
        Some(list.iter().copied().chain([self.0]).collect())
    }
}

/// The list that was proposed at a ballot.
#[derive(Clone, Debug, Hash)]
struct Proposal {
    list: Vec<u64>,
    /// The nodes on whose disks it was accepted.
    accepted_by: BTreeSet<NodeId>,
}

/// Requests to all nodes. Node 2 gives up a change when its timers expire. The others repeat it until it is
/// settled.
#[derive(Clone, Debug, Default, Hash)]
pub struct Changes {
    nodes: usize,
    proposals: BTreeMap<Ballot, Proposal>,
    /// Accepted ballots in the records of each node that are not durable.
    unsynced: BTreeMap<NodeId, VecDeque<Ballot>>,
    /// Number of each request, and the length of the longest list that a client had seen before.
    pending: BTreeMap<(NodeId, Ticket), (u64, usize)>,
    seen_length: usize,
    /// The requests of a person so far.
    asked: u64,
    timed_out: BTreeSet<u64>,
}

impl Changes {
    /// The chosen lists with their ballots.
    fn chosen(&self) -> impl Iterator<Item = (Ballot, &Vec<u64>)> {
        let chosen =
            self.proposals.iter().filter(|(_, proposal)| proposal.accepted_by.len() > self.nodes / 2);
        chosen.map(|(&ballot, proposal)| (ballot, &proposal.list))
    }

    fn check_chosen(&self) -> Check {
        for (ballot, chosen) in self.chosen() {
            // Condition P2b of "Paxos Made Simple".
            for (later, Proposal { list, .. }) in self.proposals.range(ballot..) {
                ensure(list.starts_with(chosen), "later ballots continue a chosen value", || {
                    format!("{chosen:?} is chosen at {ballot}, {list:?} is proposed at {later}")
                })?;
            }
            let is_sound = chosen.iter().all(|change| !self.timed_out.contains(change));
            ensure(is_sound, "a request that timed out has no effect", || format!("{chosen:?} is chosen"))?;
        }
        Ok(())
    }
}

impl Workload<ExploredMachine> for Changes {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> <ExploredMachine as DurableMachine>::Settings {
        let request_timeout = if node.get() == 2 { DAY } else { 365 * DAY };
        Config { retry_interval: Duration::from_secs(60), request_timeout, ..Config::new(node, nodes) }
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.len();
        let empty = Proposal { list: Vec::new(), accepted_by: nodes.iter().copied().collect() };
        self.proposals.insert(Ballot::ZERO, empty);
    }

    fn on_submitted(
        &mut self,
        at: At,
        number: u64,
        answer: SubmitResult<ExploredMachine>,
        _: &mut WorkloadContext<ExploredMachine>,
    ) -> Check {
        if let SubmitResult::Accepted(ticket) = answer {
            self.pending.insert((at.node, ticket), (number, self.seen_length));
        }
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &Record<'_, Vec<u64>, Space>) -> Check {
        let mut checked = Ok(());
        record.for_each(|_, acceptor| {
            let (ballot, list) = (acceptor.accepted(), acceptor.value().value());
            self.unsynced.entry(at.node).or_default().push_back(ballot);
            let new = || Proposal { list: list.clone(), accepted_by: BTreeSet::new() };
            let proposal = self.proposals.entry(ballot).or_insert_with(new);
            let is_once = (1..list.len()).all(|at| !list[..at].contains(&list[at]));
            checked = ensure(proposal.list == *list, "a ballot has one value", || {
                format!("{list:?} and {:?} are proposed at {ballot}", proposal.list)
            })
            .and_then(|()| ensure(is_once, "a change takes effect once", || format!("{list:?} is proposed")));
        });
        checked?;
        self.check_chosen()
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        for ballot in self.unsynced.entry(at.node).or_default().drain(..count) {
            let proposal = self.proposals.get_mut(&ballot).expect("the record contains it");
            proposal.accepted_by.insert(at.node);
        }
        self.check_chosen()
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<Vec<u64>>,
        _: &mut WorkloadContext<ExploredMachine>,
    ) -> Check {
        let (number, seen_length) = self.pending.remove(&(at.node, event.ticket)).ok_or_else(|| {
            BrokenInvariant::new("a request has one outcome", format!("{at} reports {event:?}"))
        })?;
        let list = match event.outcome {
            Outcome::Applied(list) => {
                ensure(list.last() == Some(&number), "a change returns the value directly after it", || {
                    format!("{} reports {list:?} after {number}", at.node)
                })?;
                list
            }
            Outcome::Current(list) => list,
            Outcome::Refused(error) => {
                return Err(BrokenInvariant::new("a valid value is not refused", error));
            }
            Outcome::TimedOut => {
                self.timed_out.insert(number);
                return self.check_chosen();
            }
            Outcome::Unknown => return Ok(()),
        };
        let is_chosen = self.chosen().any(|(_, chosen)| chosen.starts_with(&list));
        ensure(is_chosen, "clients see chosen values only", || format!("{} reports {list:?}", at.node))?;
        ensure(list.len() >= seen_length, "a request sees all that completed before it", || {
            format!("{} reports {list:?}, a client had seen {seen_length} changes", at.node)
        })?;
        self.seen_length = self.seen_length.max(list.len());
        Ok(())
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<ExploredMachine>) -> Check {
        self.unsynced.remove(&at.node);
        self.pending.retain(|(node, _), _| *node != at.node);
        Ok(())
    }

    fn requests(&self) -> &'static [&'static str] {
        &["write", "read"]
    }

    fn ask(&mut self, node: NodeId, request: &str, context: &mut WorkloadContext<ExploredMachine>) {
        self.asked += 1;
        self.submit(
            if request == "read" { RequestKind::Read } else { RequestKind::Write },
            self.asked,
            node,
            context,
        );
    }

    fn view(&self, _: NodeId, machine: &ExploredMachine) -> quorate_sim::NodeView {
        let Some(acceptor) = machine.acceptor(0) else { return quorate_sim::NodeView::default() };
        let (promised, accepted, value) =
            (acceptor.promised(), acceptor.accepted(), acceptor.value().value());
        let label = match promised {
            Ballot::ZERO => String::new(),
            _ if [accepted, accepted.reserved()].contains(&promised) && accepted != Ballot::ZERO => {
                format!("accepted {value:?} at {accepted}")
            }
            _ => format!("promised {promised}"),
        };
        quorate_sim::NodeView::labelled(label)
            .field("promised", &promised)
            .field("accepted", &accepted)
            .field("value", value)
    }

    fn describe(&self, item: quorate_sim::TraceItem<'_, '_, ExploredMachine>) -> String {
        format!("{item:?}").replace("answer: Contents(", "answer: Promise(")
    }
}

impl ExploredWorkload<ExploredMachine> for Changes {
    const IGNORED_FIELDS: &'static [&'static str] = &["incarnation", "foreign", "counters"];

    fn explored() -> Self {
        Self::default()
    }

    fn submit(
        &mut self,
        kind: RequestKind,
        number: u64,
        node: NodeId,
        context: &mut WorkloadContext<ExploredMachine>,
    ) -> bool {
        let request = match kind {
            RequestKind::Write => Request::Change { register: 0, change: Push(number) },
            RequestKind::Read => Request::Get { register: 0 },
            RequestKind::Snapshot
            | RequestKind::Join
            | RequestKind::Promote
            | RequestKind::Remove
            | RequestKind::Replace
            | RequestKind::Transfer
            | RequestKind::Other(_) => {
                return false;
            }
        };
        context.submit(node, number, request);
        true
    }

    fn is_obsolete(machine: &ExploredMachine, message: &Message<Vec<u64>, Space>) -> bool {
        matches!(message, Message::Answer { id, .. } if !machine.awaits_answer(*id))
    }
}
