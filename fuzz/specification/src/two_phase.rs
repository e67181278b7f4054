//! `TwoPhase.tla`, which explains the variables and the actions.

use crate::{Specification, StepVerdict, require};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The node of a participant.
pub type NodeNumber = u64;
/// The number of a yes vote: from 1 for a writer, and 0 for a reader.
pub type Vote = usize;

/// The constants of the module.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Constants {
    /// All participants.
    pub participant: Vec<NodeNumber>,
    /// Those that write.
    pub writer: Vec<NodeNumber>,
}

/// An action with its arguments. A decision is true for a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Step {
    /// The reservation of the ID is durable.
    Reserve,
    /// The coordinator asks for votes.
    Begin,
    /// It counts a vote.
    Count(NodeNumber, Vote),
    /// It writes the decision to commit.
    Decide,
    /// That record becomes durable.
    Store,
    /// It commits without a record.
    Conclude,
    /// It aborts.
    Abort,
    /// It sends the decision about a vote.
    Inform(NodeNumber, bool, Vote),
    /// It reports the outcome.
    Report(bool),
    /// It reports a heuristic abort.
    ReportMixed(NodeNumber),
    /// The decision leaves its disk.
    Forget,
    /// It crashes.
    Restart,
    /// A participant stores a vote, and whether it is surely the first.
    Prepare(NodeNumber, bool),
    /// It stores a no for a peer.
    Refuse(NodeNumber),
    /// It stores a heuristic decision.
    Force(NodeNumber, bool),
    /// It stores a commit that it has applied.
    Retain(NodeNumber),
    /// The transaction leaves its disk.
    End(NodeNumber),
    /// It sends a yes.
    VoteYes(NodeNumber, Vote),
    /// It sends a no.
    VoteNo(NodeNumber),
    /// It acknowledges a commit, or admits a heuristic abort.
    Acknowledge(NodeNumber, bool),
    /// It asks its peers.
    Query(NodeNumber),
    /// It sends a peer the decision about a vote.
    Answer(NodeNumber, NodeNumber, bool, Vote),
    /// An application votes yes.
    Agree(NodeNumber),
    /// It learns of a commit.
    Commit(NodeNumber),
    /// It applies the commit.
    Apply(NodeNumber),
    /// It learns that it has nothing to commit.
    Release(NodeNumber),
    /// It crashes.
    Crash(NodeNumber),
    /// It serves again, with the locks or without.
    Recover(NodeNumber, bool),
}

/// The values of `phase`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the module explains them")]
pub enum Phase {
    Unused,
    Voting,
    Deciding,
    Committed,
    Concluded,
    Aborted,
    Unknown,
}

/// The values of `record`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the module explains them")]
pub enum Record {
    #[default]
    None,
    Prepared,
    Forced(bool),
    Refused,
    Retained,
    End,
}

/// The values of `work`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the module explains them")]
pub enum Work {
    #[default]
    Idle,
    Locked,
    Committing,
    Down,
}

/// The part of each variable that concerns one participant. History that only invariants read is left out.
#[derive(Clone, Debug, Default, Hash)]
#[allow(missing_docs, reason = "the module explains them")]
pub struct Participant {
    pub node: NodeNumber,
    pub is_writer: bool,
    pub record: Record,
    pub vote: Vote,
    pub work: Work,
    counted: Vote,
    remembers: bool,
    votes: BTreeSet<Vote>,
    has_voted_no: bool,
    has_queried: bool,
    decisions: BTreeSet<(bool, Vote)>,
    has_acknowledged_commit: bool,
    has_acknowledged_abort: bool,
    is_mixed: bool,
    has_applied: bool,
    is_forced: bool,
    is_forced_to_abort: bool,
}

/// The state of the module.
#[derive(Clone, Debug, Hash)]
pub struct TwoPhase {
    is_reserved: bool,
    phase: Phase,
    participants: Vec<Participant>,
}

const STRANGER: &str = "only participants take part";
const DURABLE: &str = "a message is sent after its records are durable";

impl Specification for TwoPhase {
    const MODULE: &'static str = "TwoPhase";
    type Constants = Constants;
    type Step = Step;

    fn new(Constants { participant, writer }: &Constants) -> Self {
        let new = |&node| Participant { node, is_writer: writer.contains(&node), ..Participant::default() };
        Self { is_reserved: false, phase: Phase::Unused, participants: participant.iter().map(new).collect() }
    }

    fn constants(&self) -> Constants {
        Constants {
            participant: self.participants.iter().map(|p| p.node).collect(),
            writer: self.writers().map(|p| p.node).collect(),
        }
    }

    fn take(&mut self, step: &Step) -> StepVerdict {
        self.allows(step)?;
        match *step {
            Step::Reserve => self.is_reserved = true,
            Step::Begin => self.phase = Phase::Voting,
            Step::Count(p, v) => self.change(p, |p| p.counted = v),
            Step::Decide => self.phase = Phase::Deciding,
            Step::Store => self.phase = Phase::Committed,
            Step::Conclude => self.phase = Phase::Concluded,
            Step::Abort => self.phase = Phase::Aborted,
            Step::Inform(p, commit, v) | Step::Answer(_, p, commit, v) => {
                self.change(p, |p| _ = p.decisions.insert((commit, v)));
            }
            Step::Report(_) => {}
            Step::ReportMixed(p) => self.change(p, |p| p.is_mixed = true),
            Step::Forget => self.phase = Phase::Unknown,
            Step::Restart if self.phase == Phase::Committed => {}
            Step::Restart => self.phase = if self.is_reserved { Phase::Unknown } else { Phase::Unused },
            Step::Prepare(p, _) => {
                self.change(p, |p| (p.record, p.vote) = (Record::Prepared, p.vote + Vote::from(p.is_writer)));
            }
            Step::Refuse(p) => self.change(p, |p| p.finish(Record::Refused)),
            Step::Force(p, commit) => self.change(p, |p| {
                p.record = if p.is_writer { Record::Forced(commit) } else { Record::Prepared };
                p.is_forced = true;
                p.is_forced_to_abort |= !commit;
            }),
            Step::Retain(p) => self.change(p, |p| p.finish(Record::Retained)),
            Step::End(p) => self.change(p, |p| p.finish(Record::End)),
            Step::VoteYes(p, v) => self.change(p, |p| _ = p.votes.insert(v)),
            Step::VoteNo(p) => self.change(p, |p| p.has_voted_no = true),
            Step::Acknowledge(p, true) => self.change(p, |p| p.has_acknowledged_commit = true),
            Step::Acknowledge(p, false) => self.change(p, |p| p.has_acknowledged_abort = true),
            Step::Query(p) => self.change(p, |p| p.has_queried = true),
            Step::Agree(p) | Step::Recover(p, true) => self.change(p, |p| p.work = Work::Locked),
            Step::Commit(p) => {
                self.change(p, |p| p.work = if p.remembers { Work::Idle } else { Work::Committing })
            }
            Step::Apply(p) => {
                self.change(p, |p| (p.work, p.has_applied, p.remembers) = (Work::Idle, true, true))
            }
            Step::Release(p) | Step::Recover(p, false) => self.change(p, |p| p.work = Work::Idle),
            Step::Crash(p) => self.change(p, |p| p.work = Work::Down),
        }
        Ok(())
    }
}

impl TwoPhase {
    /// The condition of an action.
    ///
    /// # Errors
    /// The action is not enabled.
    pub fn allows(&self, step: &Step) -> StepVerdict {
        let (phase, is_one_phase) = (self.phase, self.is_one_phase());
        let of = |p| self.participant(p).ok_or(STRANGER);
        let votes = |holds, claim| {
            require(phase == Phase::Voting, "a coordinator decides once").and(require(holds, claim))
        };
        match *step {
            Step::Reserve | Step::Restart => Ok(()),
            Step::Begin => {
                require(phase == Phase::Unused && self.is_reserved, "an ID is reserved, and used once")
            }
            Step::Count(p, v) => votes(of(p)?.votes.contains(&v), "only a vote that was sent counts"),
            Step::Decide => votes(self.has_all_votes(), "only a transaction with all yes votes commits"),
            Step::Store => require(phase == Phase::Deciding, "only a written decision becomes durable"),
            Step::Conclude => {
                votes(self.needs_no_record(), "a commit has all votes, and a record if any writes")
            }
            Step::Abort => {
                votes(!is_one_phase || self.participants[0].has_voted_no, "the only participant decides")
            }
            Step::Inform(p, commit, v) => self.allows_inform(of(p)?, commit, v),
            Step::Report(true) => self.is_committed(),
            Step::Report(false) => require(phase == Phase::Aborted, "only an abort is reported as one"),
            Step::ReportMixed(p) => {
                self.is_committed()?;
                require(of(p)?.has_acknowledged_abort, "only a heuristic abort is reported as mixed")
            }
            Step::Forget => require(
                phase == Phase::Committed && self.is_complete(),
                "a commit is kept until all writers acknowledge it",
            ),
            Step::Prepare(p, is_first) => of(p)?.allows_prepare(is_first),
            Step::Refuse(p) => {
                let is_asked = self.participants.iter().any(|q| q.node != p && q.has_queried);
                require(is_asked, "a participant refuses only for a peer in doubt")?;
                of(p)?.is_new()
            }
            Step::Force(p, _) => require(of(p)?.is_waiting(), "an operator decides only in doubt"),
            Step::Retain(p) => {
                require(of(p)?.is_vacant() && of(p)?.has_applied, "only an applied commit is retained")
            }
            Step::End(p) => of(p)?.allows_end(is_one_phase),
            Step::VoteYes(p, v) => of(p)?.allows_yes(v, is_one_phase),
            Step::VoteNo(p) => {
                let is_final = of(p)?.record == Record::End || of(p)?.has_heard(false);
                require(!is_one_phase || is_final, "the no of the only participant is final")
            }
            Step::Acknowledge(p, commit) => of(p)?.allows_acknowledge(commit),
            Step::Query(p) => {
                require(of(p)?.holds(of(p)?.first_vote()), "peers are asked about a first vote in doubt")
            }
            Step::Answer(p, q, commit, v) => of(p)?.allows_answer(of(q)?, commit, v),
            Step::Agree(p) => {
                let is_free = of(p)?.work == Work::Idle && !of(p)?.remembers;
                require(phase != Phase::Unused && is_free, "an application votes once for each request")
            }
            Step::Commit(p) => of(p)?.allows_commit(is_one_phase),
            Step::Apply(p) => require(of(p)?.work == Work::Committing, "a commit is applied once"),
            Step::Release(p) => of(p)?.allows_release(is_one_phase),
            Step::Crash(p) => of(p).map(drop),
            Step::Recover(p, locks) => of(p)?.allows_recover(locks),
        }
    }

    /// The state of the coordinator.
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// The state of a participant.
    pub fn participant(&self, node: NodeNumber) -> Option<&Participant> {
        self.participants.iter().find(|p| p.node == node)
    }

    /// Whether there is only one participant.
    pub const fn is_one_phase(&self) -> bool {
        self.participants.len() == 1
    }

    fn allows_inform(&self, p: &Participant, commit: bool, v: Vote) -> StepVerdict {
        if commit {
            return self.is_committed().and(require(v == p.counted, "only the counted vote commits"));
        }
        let is_aborted = matches!(self.phase, Phase::Aborted | Phase::Unknown) || self.is_complete();
        let is_surplus = matches!(self.phase, Phase::Deciding | Phase::Committed) && v != 0 && v != p.counted;
        require(is_aborted || is_surplus, "no abort is sent while a writer may have to commit")
    }

    fn has_all_votes(&self) -> bool {
        self.participants.iter().all(|p| p.votes.contains(&p.counted))
    }

    fn needs_no_record(&self) -> bool {
        self.has_all_votes() && self.writers().next().is_none()
            || self.is_one_phase() && self.participants[0].has_acknowledged_commit
    }

    const fn is_committed(&self) -> StepVerdict {
        require(
            matches!(self.phase, Phase::Committed | Phase::Concluded),
            "a decision is durable before it is sent",
        )
    }

    fn is_complete(&self) -> bool {
        self.is_committed().is_ok() && self.writers().all(|p| p.has_acknowledged_commit || p.is_mixed)
    }

    fn writers(&self) -> impl Iterator<Item = &Participant> {
        self.participants.iter().filter(|p| p.is_writer)
    }

    fn change(&mut self, node: NodeNumber, change: impl FnOnce(&mut Participant)) {
        if let Some(p) = self.participants.iter_mut().find(|p| p.node == node) {
            change(p);
        }
    }
}

impl Participant {
    fn allows_prepare(&self, is_first: bool) -> StepVerdict {
        require(self.is_vacant(), "a vote replaces no other record")?;
        if is_first {
            self.is_new()?;
        }
        let is_released = self.has_heard(false) || !self.is_writer && self.has_heard(true);
        require(self.work == Work::Locked || is_released, "only the application votes yes")
    }

    fn allows_end(&self, is_one_phase: bool) -> StepVerdict {
        let is_decided = |commit| self.is_decided(commit, self.vote);
        let is_over = match self.record {
            Record::Prepared => {
                is_decided(true) && self.remembers || is_decided(false) || self.is_reader_done(is_one_phase)
            }
            Record::Forced(true) => self.remembers && (is_decided(true) || is_decided(false)),
            Record::Forced(false) => is_decided(false),
            Record::Refused | Record::Retained => self.has_heard(false),
            Record::None | Record::End => !self.remembers || self.has_heard(false),
        };
        require(self.work != Work::Committing, "a commit is applied before it is forgotten")?;
        require(is_over, "a participant keeps a transaction while others rely on it")
    }

    fn allows_yes(&self, v: Vote, is_one_phase: bool) -> StepVerdict {
        require(
            self.holds(v) || v == 0 && is_one_phase && !self.is_writer && self.record == Record::End,
            DURABLE,
        )
    }

    fn allows_acknowledge(&self, commit: bool) -> StepVerdict {
        if !commit {
            return require(
                self.is_forced_to_abort && matches!(self.record, Record::Forced(false) | Record::End),
                DURABLE,
            );
        }
        let is_finished = self.has_applied && matches!(self.record, Record::Retained | Record::End);
        let is_forgotten = |&(commit, v): &(bool, Vote)| commit && !(self.is_writer && self.holds(v));
        require(is_finished || self.decisions.iter().any(is_forgotten), DURABLE)
    }

    fn allows_answer(&self, q: &Self, commit: bool, v: Vote) -> StepVerdict {
        require(
            q.has_queried && (v == q.first_vote() || v == 0 && !commit),
            "a peer answers a query about a first vote",
        )?;
        let knows = self.is_decided(commit, self.first_vote()) || !commit && self.record == Record::Refused;
        require(knows, "a peer sends only a decision that it knows")
    }

    fn allows_commit(&self, is_one_phase: bool) -> StepVerdict {
        require(self.is_writer, "a reader has nothing to commit")?;
        if self.record == Record::Forced(true) {
            Ok(())
        } else if self.is_waiting() {
            require(self.is_decided(true, self.vote), "a participant in doubt does not decide alone")
        } else {
            require(is_one_phase && self.work == Work::Locked, "a participant commits only after its vote")?;
            self.is_new()
        }
    }

    fn allows_release(&self, is_one_phase: bool) -> StepVerdict {
        require(self.work != Work::Committing && self.record != Record::Forced(true), "a commit is final")?;
        let is_own = matches!(self.record, Record::Refused | Record::Forced(false))
            || self.is_reader_done(is_one_phase);
        let is_aborted =
            if self.is_in_doubt() { self.is_decided(false, self.vote) } else { self.has_heard(false) };
        require(is_own || is_aborted, "a participant in doubt does not decide alone")?;
        let is_unrecorded = is_one_phase && self.is_writer && self.record == Record::None;
        require(!is_unrecorded, "the only participant records an abort")
    }

    fn allows_recover(&self, locks: bool) -> StepVerdict {
        require(self.work == Work::Down, "only a transaction from before a crash is recovered")?;
        let is_sound = if locks { self.record == Record::Prepared } else { !self.is_in_doubt() };
        require(is_sound, "exactly the prepared transactions hold their locks after a restart")
    }

    /// Whether its disk has a vote.
    pub const fn is_in_doubt(&self) -> bool {
        matches!(self.record, Record::Prepared | Record::Forced(_))
    }

    /// Whether its disk has neither a vote nor an outcome.
    pub const fn is_vacant(&self) -> bool {
        matches!(self.record, Record::None | Record::End)
    }

    /// Whether its disk has this vote.
    pub const fn holds(&self, v: Vote) -> bool {
        self.is_in_doubt() && self.vote == v
    }

    fn is_waiting(&self) -> bool {
        self.record == Record::Prepared && self.work == Work::Locked
    }

    fn is_new(&self) -> StepVerdict {
        require(self.record == Record::None, "a known transaction is not taken for a new one")
    }

    fn first_vote(&self) -> Vote {
        self.is_writer.into()
    }

    fn has_heard(&self, commit: bool) -> bool {
        self.decisions.iter().any(|decision| decision.0 == commit)
    }

    fn is_decided(&self, commit: bool, v: Vote) -> bool {
        self.decisions.contains(&(commit, v)) || !commit && self.decisions.contains(&(false, 0))
    }

    fn is_reader_done(&self, is_one_phase: bool) -> bool {
        !self.is_writer && (is_one_phase || self.has_heard(true) || self.is_forced)
    }

    const fn finish(&mut self, record: Record) {
        (self.record, self.remembers) = (record, false);
    }
}
