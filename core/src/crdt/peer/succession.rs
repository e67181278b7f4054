//! Succession: a node with a new store gives its actor a higher incarnation than its earlier actors, and then
//! retires the earlier actors.
//!
//! ```text
//!   (empty store) --> Private
//!   Private --------> Ordered      an ordered peer reports, or all peers do
//!   Private --------> Permanent    some peers stay silent, and none of the others is ordered
//!   Private --------> Ordered      the same, if the store was not empty at the start and is distrusted
//!   Ordered --------> Private      another store of this node has retired the actor
//! ```
//!
//! A *survey* asks all peers for their documents, until the same stores have answered two consecutive rounds.
//! The second round proves that these stores all existed at the same time. With a single round, the survey
//! could miss a change that moves from a store that has not reported yet to a store that already has.
//!
//! An actor is retired after a survey shows that all peers know it. Every store that becomes ordered later
//! has merged either the document of an ordered peer or the documents of all peers. So that store knows the
//! retired actor too, and chooses a higher incarnation.
//!
//! A store that [may be an old copy](crate::HostedMachine::distrust_store) *resumes* its actor after a
//! survey, which brings back all changes that the peers know. If commands wait for too long, the node
//! continues as a new actor instead.
//!
//! A document with a quota allows no shortcuts: a store joins and resumes only after a complete survey, and
//! commands wait until then.

use super::{Actor, Document, Message, Peer};
use crate::rng::mix;
use crate::space::Window;
use crate::{NodeId, Space};
use core::ops::Range;

/// Each standing has its own range of incarnations. Incarnation 0 means that the store is empty.
const ORDERED: Range<u32> = 1..0xC000_0000;
const PERMANENT: Range<u32> = ORDERED.end..0xE000_0000;
const PRIVATE: Range<u32> = PERMANENT.end..u32::MAX;
/// A new ordered actor adds a random step from this range to the highest known incarnation of its node. The
/// randomness makes a collision with an unknown incarnation unlikely.
const STEP: Range<u32> = 1..1 << 16;
/// Number of timeouts for which a private actor waits for the remaining peers, after the first peer has
/// reported.
const JOIN_TIMEOUTS: u8 = 10;
/// Number of timeouts after a start for which commands wait while a distrusted store recovers from its peers.
const RESUME_TIMEOUTS: u8 = 10;

/// The kind of actor that a [`Peer`] has. A replica gets another actor whenever its standing changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The store is new. The actor counts locally, but sends no changes. Give no permissions to this actor.
    Private,
    /// The actor has a higher incarnation than the earlier actors of its node. A later actor can retire this
    /// actor.
    Ordered,
    /// The actor is never retired.
    Permanent,
}

impl Standing {
    /// The standing of an actor of a [`Peer`].
    pub const fn of(actor: Actor) -> Self {
        if actor.incarnation < ORDERED.end {
            Self::Ordered
        } else if actor.incarnation < PERMANENT.end {
            Self::Permanent
        } else {
            Self::Private
        }
    }
}

/// The state in which the node found its store when it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Empty,
    Restored,
    /// The store may be an old copy.
    Distrusted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    Join,
    Resume,
    Retire(Actor),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Survey {
    goal: Goal,
    /// A random number, so that a report meant for an earlier round or an earlier store is not counted.
    round: u64,
    /// Timeouts since the first report, or since the start if the actor resumes.
    timeouts: Option<u8>,
}

/// The progress of one peer in the survey of this node.
#[derive(Debug, Default)]
pub(super) struct Respondent {
    is_asked: bool,
    /// The peer's actor, if the peer has reported in this round. `reported_before` is the same for the
    /// previous round.
    reported: Option<Actor>,
    reported_before: Option<Actor>,
}

/// The ordered actors of a node that the counters of a document name.
#[derive(Default)]
struct Lineage {
    last_retired: Option<Actor>,
    first_unretired: Option<Actor>,
    last: Option<Actor>,
}

impl Lineage {
    /// Finds the ordered actors of `node` in all counters of a document.
    fn of(node: NodeId, document: &mut impl Document) -> Self {
        let mut lineage = Self::default();
        let mut add = |actor: Actor, is_retired| {
            if actor.node != node || Standing::of(actor) != Standing::Ordered {
                return;
            }
            lineage.last = lineage.last.max(Some(actor));
            if is_retired {
                lineage.last_retired = lineage.last_retired.max(Some(actor));
            } else if lineage.first_unretired.is_none_or(|first| actor < first) {
                lineage.first_unretired = Some(actor);
            }
        };

        document.for_each_counter(|counter| counter.for_each_actor(&mut add));
        lineage
    }
}

/// Hashes the totals of `last` and of the earlier actors of its node, over all counters of a document.
fn hash_through(last: Actor, document: &mut impl Document) -> u64 {
    let mut hash = 0;
    document.for_each_counter(|counter| hash = mix(hash ^ counter.hash_through(last)));
    hash
}

impl<D: Document, S: Space> Peer<D, S> {
    /// Returns true if the document lists a counter.
    pub(super) fn retires_actors(&mut self) -> bool {
        let mut has_counter = false;
        self.document.for_each_counter(|_| has_counter = true);
        has_counter
    }

    /// Switches to a new actor with a random incarnation. The actor is private if this replica retires
    /// actors, and permanent otherwise.
    pub(super) fn become_new_actor(&mut self) {
        let incarnations = if self.retires_actors() { PRIVATE } else { PERMANENT };
        self.actor.incarnation = self.draw(incarnations);
        self.survey = None;
    }

    /// Marks a restored store as a possibly outdated copy, and begins a survey to recover its changes from
    /// the peers.
    pub(super) fn begin_resuming(&mut self) {
        if self.origin == Origin::Restored {
            self.origin = Origin::Distrusted;
            self.survey = Some(Survey { goal: Goal::Resume, round: self.rng.next(), timeouts: Some(0) });
            self.advance_survey();
        }
    }

    /// Returns true while commands wait for the reports of all peers. If the document lists no quota,
    /// commands wait for at most ten timeouts after the start, and then run under a new actor.
    pub fn is_waiting(&self) -> bool {
        // Rule crdt.quota.private: A private actor changes no quota, since a copy of its store would repeat
        // those changes under another name.
        if self.has_quota && Standing::of(self.actor) == Standing::Private {
            return true;
        }
        self.is_resuming()
    }

    fn is_resuming(&self) -> bool {
        self.survey.is_some_and(|survey| survey.goal == Goal::Resume)
    }

    /// Begins, continues or ends the survey, as the document and the reports require.
    pub(super) fn advance_survey(&mut self) {
        let lineage = Lineage::of(self.actor.node, &mut self.document);
        // Rule crdt.retire.alive: A store whose actor was retired continues as a new actor.
        if Some(self.actor) <= lineage.last_retired {
            self.become_new_actor();
        }

        let goal = self.survey_goal(&lineage);
        if goal != self.survey.map(|survey| survey.goal) {
            self.restart_survey(goal);
        }

        let Some(survey) = &mut self.survey else { return };
        // Rule crdt.survey.all: A survey waits for all peers, since each may know more than the others.
        if self.peers.iter().any(|peer| peer.respondent.reported.is_none()) {
            return;
        }
        // Rule crdt.survey.twice: A survey ends only when the same stores have reported in two consecutive
        // rounds.
        if self.peers.iter().any(|peer| peer.respondent.reported != peer.respondent.reported_before) {
            survey.round = self.rng.next();
            for peer in self.peers.iter_mut() {
                peer.respondent =
                    Respondent { reported_before: peer.respondent.reported, ..Respondent::default() };
            }
            return;
        }

        match survey.goal {
            Goal::Join => self.become_ordered(None),
            // This store is an old copy, and its actor already has a successor. Only a still later actor can
            // retire that successor.
            Goal::Resume if lineage.last > Some(self.actor) => self.become_new_actor(),
            Goal::Resume => self.survey = None,
            Goal::Retire(actor) => self.retire(actor),
        }
    }

    /// The survey that this node needs at present, if any.
    fn survey_goal(&self, lineage: &Lineage) -> Option<Goal> {
        match Standing::of(self.actor) {
            Standing::Private => Some(Goal::Join),
            Standing::Ordered | Standing::Permanent if self.is_resuming() => Some(Goal::Resume),
            Standing::Ordered | Standing::Permanent => {
                lineage.first_unretired.filter(|&first| first < self.actor).map(Goal::Retire)
            }
        }
    }

    /// Discards the current survey with its reports, and begins a new one if there is a goal.
    fn restart_survey(&mut self, goal: Option<Goal>) {
        self.survey = None;
        for peer in self.peers.iter_mut() {
            peer.respondent = Respondent::default();
        }

        if let Some(goal) = goal {
            self.survey = Some(Survey { goal, round: self.rng.next(), timeouts: None });
        }
    }

    /// Handles a peer's answer to a survey. The caller has already merged the reported document.
    pub(super) fn on_report(&mut self, from: Actor, round: u64, mut reported_document: D) {
        let Some(survey) = &mut self.survey else { return };
        // Rule crdt.survey.round: Only a report for the current round counts.
        if round != survey.round {
            return;
        }

        survey.timeouts.get_or_insert(0);

        let last_reported_actor = Lineage::of(self.actor.node, &mut reported_document).last;
        match survey.goal {
            Goal::Join => {
                // Rule crdt.quota.join: With a quota, a joining store waits for all peers. Any single peer
                // may be the only one to know what an earlier store has inherited.
                if self.has_quota {
                    self.count_report(from);
                    return;
                }
                // Rule crdt.join: One report is enough only if the peer knows all retired actors.
                if Standing::of(from) == Standing::Ordered {
                    self.become_ordered(last_reported_actor);
                    return;
                }
            }
            Goal::Resume => {}
            Goal::Retire(actor) => {
                // Rule crdt.retire.agreed: An actor is retired when all nodes know it, and have the same
                // totals for it.
                if last_reported_actor < Some(actor)
                    || hash_through(actor, &mut reported_document) != hash_through(actor, &mut self.document)
                {
                    return;
                }
            }
        }
        self.count_report(from);
    }

    fn count_report(&mut self, from: Actor) {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.id == from.node) {
            peer.respondent.reported = Some(from);
        }
    }

    /// Repeats the survey's request to silent peers. Without a quota, also gives up on a join or a resume
    /// that has waited too long.
    pub(super) fn on_survey_timeout(&mut self) {
        // Ask the silent peers again.
        for peer in self.peers.iter_mut() {
            if peer.respondent.reported.is_none() {
                peer.respondent.is_asked = false;
            }
        }

        // Rule crdt.quota.timeout: A node with a quota never stops waiting for a silent peer.
        if self.has_quota {
            return;
        }

        let Some(Survey { goal, timeouts: Some(timeouts), .. }) = &mut self.survey else { return };
        *timeouts = timeouts.saturating_add(1);
        match goal {
            Goal::Join if *timeouts > JOIN_TIMEOUTS => match self.origin {
                // While a peer is down, the join of a distrusted store can time out after each restart. A
                // permanent actor for each restart would fill the tables, so the store takes an ordered
                // actor, which can be retired. The new incarnation is above all earlier ones, unless this
                // store and all peers that have reported have lost data.
                Origin::Distrusted => self.become_ordered(None),
                Origin::Empty | Origin::Restored => self.become_permanent(),
            },
            Goal::Resume if *timeouts > RESUME_TIMEOUTS && !self.pending.is_empty() => {
                self.become_new_actor()
            }
            Goal::Join | Goal::Resume | Goal::Retire(_) => {}
        }
    }

    /// Joins with an incarnation above all known actors of this node. `reported` is this node's latest actor
    /// in a peer's report. The caller passes that actor separately, because the document may have had no
    /// space to merge the report.
    fn become_ordered(&mut self, reported: Option<Actor>) {
        let last = Lineage::of(self.actor.node, &mut self.document).last.max(reported);
        let incarnation = last.map_or(0, |last| last.incarnation) + self.draw(STEP);
        if ORDERED.contains(&incarnation) { self.join_as(incarnation) } else { self.become_permanent() }
    }

    fn become_permanent(&mut self) {
        let incarnation = self.draw(PERMANENT);
        self.join_as(incarnation);
    }

    /// Renames this node's private actor to `incarnation` in all counters, and ends the survey.
    fn join_as(&mut self, incarnation: u32) {
        let private_actor = self.actor;
        let actor = Actor { incarnation, ..private_actor };
        assert!(Standing::of(private_actor) == Standing::Private, "no peer knows the actor that is renamed");

        self.document.for_each_counter(|counter| counter.rename(private_actor, actor));
        self.actor = actor;
        self.survey = None;

        // Rule crdt.join.checkpoint: A checkpoint replaces the records that use the old name. After a
        // restart, their changes would otherwise count under both names.
        self.is_checkpoint_due = true;
        self.ledger.stage();
    }

    /// Retires `actor` in all counters, ends the survey, and schedules a record. A counter without space for
    /// the retirement is left unchanged, and the failure is counted in the replica's statistics.
    fn retire(&mut self, actor: Actor) {
        self.document.for_each_counter(|counter| {
            let result = counter.retire(actor);
            if result.is_err() {
                self.counters.full += 1;
            }
        });

        self.survey = None;
        self.ledger.stage();
    }

    /// The next report that a peer waits for, or else the next survey request of this node.
    pub(super) fn poll_survey(&mut self) -> Option<(NodeId, Message<D>)> {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.owed_report.is_some()) {
            let to = peer.id;
            let round = peer.owed_report.take()?;
            return Some((to, self.report(round)));
        }

        let round = self.survey?.round;
        let peer = self.peers.iter_mut().find(|peer| !peer.respondent.is_asked)?;
        peer.respondent.is_asked = true;
        Some((peer.id, Message::Survey { round }))
    }

    /// Builds the answer to a peer's survey: the whole document, without the changes of a private actor.
    fn report(&self, round: u64) -> Message<D> {
        let mut document = self.document.delta_since(&D::Versions::default());
        if Standing::of(self.actor) == Standing::Private {
            document.for_each_counter(|counter| counter.remove(self.actor));
        }

        // A joining peer trusts a single report from an ordered actor to list all retired actors. A resuming
        // store may be an old copy that lacks some of them. The resuming node therefore maps its incarnation
        // into the permanent range, so that the peer waits for further reports.
        let stand_in = PERMANENT.start + self.actor.incarnation % (PERMANENT.end - PERMANENT.start);
        let incarnation = if self.is_resuming() { stand_in } else { self.actor.incarnation };
        Message::Report { round, incarnation, document }
    }

    fn draw(&mut self, range: Range<u32>) -> u32 {
        range.start + self.rng.below((range.end - range.start).into()) as u32
    }
}
