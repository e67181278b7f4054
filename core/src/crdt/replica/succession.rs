//! Succession: a node with a new store orders its actor after its earlier actors, and retires those.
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
//! Those stores all existed at one moment. So no change can have escaped the survey by moving from a store
//! that had not reported yet to one that had.
//!
//! An actor is retired after a survey shows that all peers know it. Every store that becomes ordered later
//! has merged either the document of an ordered peer or the documents of all peers. So that store knows the
//! retired actor too, and chooses a higher incarnation.
//!
//! A store that [may be an old copy](crate::DurableMachine::distrust_store) *resumes* its actor after a
//! survey, which brings back all changes that the peers know. If commands wait for too long, the node
//! continues as a new actor instead.
//!
//! A document with a quota allows no shortcuts: a store joins and resumes only after a complete survey, and
//! commands wait until then.

use super::{Actor, Document, Message, Replica};
use crate::rng::mix;
use crate::space::Window;
use crate::{NodeId, Space};
use core::ops::Range;

/// The incarnations of each standing. 0 means that the store has no record.
const ORDERED: Range<u32> = 1..0xC000_0000;
const PERMANENT: Range<u32> = ORDERED.end..0xE000_0000;
const PRIVATE: Range<u32> = PERMANENT.end..u32::MAX;
/// An ordered incarnation exceeds the last known one by a random step from this range. That makes a collision
/// with an unknown incarnation unlikely.
const STEP: Range<u32> = 1..1 << 16;
/// Timeouts for which a private actor waits for the other peers, once one has reported.
const JOIN_TIMEOUTS: u8 = 10;
/// Timeouts after a start for which commands wait until the actor has resumed.
const RESUME_TIMEOUTS: u8 = 10;

/// The kind of actor that a [`Replica`] has. A replica gets another actor whenever its standing changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The store is new. The actor counts locally, but sends no changes. Give no permissions to this actor.
    Private,
    /// The actor follows the earlier ones of its node, and a later one will retire it.
    Ordered,
    /// The actor is never retired.
    Permanent,
}

impl Standing {
    /// The standing of an actor of a [`Replica`].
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
    /// The actor that has reported in this round, and in the one before.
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

fn hash_through(last: Actor, document: &mut impl Document) -> u64 {
    let mut hash = 0;
    document.for_each_counter(|counter| hash = mix(hash ^ counter.hash_through(last)));
    hash
}

impl<D: Document, S: Space> Replica<D, S> {
    /// Returns true if the document lists a counter.
    pub(super) fn retires_actors(&mut self) -> bool {
        let mut has_counter = false;
        self.document.for_each_counter(|_| has_counter = true);
        has_counter
    }

    pub(super) fn become_new_actor(&mut self) {
        let incarnations = if self.retires_actors() { PRIVATE } else { PERMANENT };
        self.actor.incarnation = self.draw(incarnations);
        self.survey = None;
    }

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

    /// Counts the report of a peer. The caller has already merged the reported document.
    pub(super) fn on_report(&mut self, from: Actor, round: u64, mut theirs: D) {
        let Some(survey) = &mut self.survey else { return };
        // Rule crdt.survey.round: Only a report for the current round counts.
        if round != survey.round {
            return;
        }

        survey.timeouts.get_or_insert(0);

        let last = Lineage::of(self.actor.node, &mut theirs).last;
        match survey.goal {
            Goal::Join => {
                // Rule crdt.quota.join: Any peer may be the only one to know what an earlier store has
                // inherited.
                if self.has_quota {
                    self.count_report(from);
                    return;
                }
                // Rule crdt.join: One report is enough only if the peer knows all retired actors.
                if Standing::of(from) == Standing::Ordered {
                    self.become_ordered(last);
                    return;
                }
            }
            Goal::Resume => {}
            Goal::Retire(actor) => {
                // Rule crdt.retire.agreed: An actor is retired when all nodes know it, and have the same
                // totals for it.
                if last < Some(actor)
                    || hash_through(actor, &mut theirs) != hash_through(actor, &mut self.document)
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
                // A distrusted store can get here after each restart while a peer is down. Permanent actors
                // would then fill the tables, so the store takes an ordered actor, which can be retired. That
                // actor follows all earlier ones, unless this store and all peers that have reported have
                // lost data.
                Origin::Distrusted => self.become_ordered(None),
                Origin::Empty | Origin::Restored => self.become_permanent(),
            },
            Goal::Resume if *timeouts > RESUME_TIMEOUTS && !self.pending.is_empty() => {
                self.become_new_actor()
            }
            Goal::Join | Goal::Resume | Goal::Retire(_) => {}
        }
    }

    /// Joins with an incarnation above all known actors of this node. `reported` is the last such actor in a
    /// report. It is passed separately, because the document may have had no space to merge it.
    fn become_ordered(&mut self, reported: Option<Actor>) {
        let last = Lineage::of(self.actor.node, &mut self.document).last.max(reported);
        let incarnation = last.map_or(0, |last| last.incarnation) + self.draw(STEP);
        if ORDERED.contains(&incarnation) { self.join_as(incarnation) } else { self.become_permanent() }
    }

    fn become_permanent(&mut self) {
        let incarnation = self.draw(PERMANENT);
        self.join_as(incarnation);
    }

    fn join_as(&mut self, incarnation: u32) {
        let private = self.actor;
        let actor = Actor { incarnation, ..private };
        assert!(Standing::of(private) == Standing::Private, "no peer knows the actor that is renamed");

        self.document.for_each_counter(|counter| counter.rename(private, actor));
        self.actor = actor;
        self.survey = None;

        // Rule crdt.join.checkpoint: A checkpoint replaces the records that use the old name. After a
        // restart, their changes would otherwise count under both names.
        self.is_checkpoint_due = true;
        self.ledger.stage();
    }

    fn retire(&mut self, actor: Actor) {
        self.document.for_each_counter(|counter| {
            let retired = counter.retire(actor);
            if retired.is_err() {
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

    fn report(&self, round: u64) -> Message<D> {
        let mut document = self.document.delta_since(&D::Versions::default());
        if Standing::of(self.actor) == Standing::Private {
            document.for_each_counter(|counter| counter.remove(self.actor));
        }

        // An old copy may not know all retired actors. So a resuming node reports a permanent incarnation in
        // place of its own, because a joining peer relies on a single report from an ordered actor.
        let stand_in = PERMANENT.start + self.actor.incarnation % (PERMANENT.end - PERMANENT.start);
        let incarnation = if self.is_resuming() { stand_in } else { self.actor.incarnation };
        Message::Report { round, incarnation, document }
    }

    fn draw(&mut self, range: Range<u32>) -> u32 {
        range.start + self.rng.below((range.end - range.start).into()) as u32
    }
}
