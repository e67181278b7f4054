//! Model of one member's view: which claims it must take over, and when it may suspect a member, declare it
//! dead, or forget it.

use crate::checks::timeouts::{RunningTime, check_deadline};
use quorate::swim::{Event, Incarnation, Message, MessageKind, Probe, Status};
use quorate::{Instant, Machine as _, NodeId};
use quorate_sim::{At, BrokenInvariant, Check, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The greater claim about a member wins.
type Claim = (Incarnation, Status);

/// A suspicion lasts from 4 to 24 probe intervals, and a fifth longer among eight members or more.
const SHORTEST_SUSPICION: u32 = 4;
const LONGEST_SUSPICION: u32 = 30;
/// Messages that repeat a change among fewer than ten members.
const TRANSMISSIONS: u32 = 4;

/// What a node knows of another member.
#[derive(Debug, Default)]
struct Known {
    /// The claim after the node's last step, and the greatest one that it had to take over since.
    claim: Option<Claim>,
    received: Option<Claim>,
    /// For each message of the member itself since that step: the greatest claim from that message on.
    since_own_messages: Vec<Claim>,
    /// The last claim in an event.
    reported: Option<Claim>,
    /// The node's clock before the claim changed, and its running time after that.
    changed: (Option<Instant>, Duration),
    /// The node has probed the member, and no answer to that probe has arrived in time.
    is_unanswered: bool,
    /// Probes of other members since the last one of this member.
    skipped: usize,
    /// Messages that have told others of its death, for each incarnation.
    obituaries: BTreeMap<Incarnation, u32>,
}

impl Known {
    fn on_claim(&mut self, claim: Claim, is_from_member: bool) {
        for greatest in &mut self.since_own_messages {
            *greatest = claim.max(*greatest);
        }
        if is_from_member && claim.1 == Status::Alive {
            self.since_own_messages.push(claim);
        }
    }

    /// The claim that explains a fall to `current`, if the node has forgotten the member and added it again.
    fn claim_after_return(&self, current: Claim) -> Option<Claim> {
        if Some(current) >= self.claim.max(self.received) {
            return None;
        }
        self.since_own_messages.iter().copied().filter(|claim| *claim <= current).max()
    }
}

/// A node since its start.
#[derive(Debug, Default)]
pub(super) struct View {
    members: BTreeMap<NodeId, Known>,
    /// The target and the number of its last probe.
    probe: Option<(NodeId, u32)>,
    /// Members whose probes have failed since the last step.
    failed: BTreeSet<NodeId>,
    last_step: Option<Instant>,
    /// The node's deadline after its last step.
    deadline: Option<Instant>,
    running_time: RunningTime,
    has_forgotten: bool,
    pub(super) foreign_messages: u64,
}

impl View {
    pub(super) fn on_delivered(&mut self, at: At, from: NodeId, message: &Message<'_>) {
        message.updates.for_each(|update| {
            let known = self.members.entry(update.member).or_default();
            known.on_claim((update.incarnation, update.status), update.member == from);

            // Only a living member is added, and only on its own word once a member was forgotten.
            let is_credible = !self.has_forgotten || update.member == from;
            if known.claim.or(known.received).is_some() || update.status == Status::Alive && is_credible {
                known.received = known.received.max(Some((update.incarnation, update.status)));
            }
        });
        // A slow node may have given up the probe at its deadline, although no output shows that yet.
        let is_in_time = self.deadline.zip(at.clock).is_some_and(|(deadline, clock)| clock < deadline);
        if let (MessageKind::Ack(probe), Some((target, number))) = (message.kind, self.probe)
            && is_in_time
            && (probe.prober, probe.number) == (at.node, number)
        {
            self.members.entry(target).or_default().is_unanswered = false;
        }
    }

    pub(super) fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_>) -> Check {
        message.updates.try_for_each(|update| {
            let count = self
                .members
                .entry(update.member)
                .or_default()
                .obituaries
                .entry(update.incarnation)
                .or_default();
            *count += u32::from(update.status == Status::Dead && update.member != to);
            ensure(*count <= TRANSMISSIONS, "an old death is not gossiped", || {
                format!("{at} says {update:?}")
            })
        })?;
        let MessageKind::Ping(probe) = message.kind else { return Ok(()) };
        if probe.prober != at.node || probe.number == Probe::OF_ABSENT {
            return Ok(());
        }
        if let Some((target, _)) = self.probe.replace((to, probe.number))
            && self.members[&target].is_unanswered
        {
            self.failed.insert(target);
        }
        let target = self.members.entry(to).or_default();
        (target.is_unanswered, target.skipped) = (true, 0);
        // Each round probes all running members, in a new order.
        let limit = 2 * self.members.len();
        self.members.iter_mut().filter(|(member, _)| **member != to).try_for_each(|(member, known)| {
            let is_running = known.claim.is_some_and(|(_, status)| status != Status::Dead);
            known.skipped = if is_running { known.skipped + 1 } else { 0 };
            ensure(known.skipped <= limit, "each running member is probed in each round", || {
                format!("{} has left out {member} {} times", at.node, known.skipped)
            })
        })
    }

    pub(super) fn on_event(&mut self, Event { member, incarnation, status }: Event) {
        self.members.entry(member).or_default().reported = Some((incarnation, status));
    }

    /// Returns true if the node has forgotten a member in this step.
    pub(super) fn check_forgetting(
        &mut self,
        at: At,
        machine: &super::Machine,
        probe_interval: Duration,
        forget_after: Duration,
    ) -> Result<bool, BrokenInvariant> {
        let now = self.running_time.advance(at);
        let (mut forgotten, running) =
            (Vec::new(), machine.members().iter().filter(|member| member.is_running()).count());
        for (&id, known) in &mut self.members {
            let Some((_, status)) = known.claim else { continue };
            let describe = || format!("{id} is {status:?} for {at} since {:?}", known.changed.0);
            let is_due =
                known.changed.0.zip(at.clock).is_none_or(|(since, clock)| clock.since(since) >= forget_after);
            let may_forget = status == Status::Dead && is_due;
            if let Some(member) = machine.member(id) {
                // A step may have several inputs, so a forgotten member can return before the step ends.
                let returned = known.claim_after_return((member.incarnation, member.status));
                if may_forget && returned.is_some() {
                    known.claim = None;
                    known.received = returned;
                    known.obituaries.clear();
                    self.has_forgotten = true;
                    continue;
                }

                let is_late =
                    status == Status::Dead && now - known.changed.1 > forget_after + 32 * probe_interval;
                ensure(!is_late, "the dead are forgotten in time", describe)?;
                continue;
            }
            ensure(may_forget, "no member is forgotten early", describe)?;
            *known = Known::default();
            forgotten.push(id);
        }
        if forgotten.is_empty() {
            return Ok(false);
        }
        self.has_forgotten = true;
        let has_majority = 2 * running > machine.members().len() + forgotten.len();
        let has_contact = machine.contacts().any(|contact| forgotten.contains(&contact));
        ensure(has_majority || has_contact, "a minority keeps a contact", || {
            format!("{at} forgets {forgotten:?}")
        })?;
        Ok(true)
    }

    pub(super) fn after_step(&mut self, at: At, machine: &super::Machine, probe_interval: Duration) -> Check {
        let now = self.running_time.advance(at);
        let is_wake_due = machine.deadline().zip(at.clock).is_none_or(|(deadline, clock)| deadline <= clock);
        for member in machine.members().iter().skip(1) {
            let known = self.members.entry(member.id).or_default();
            let claim = (member.incarnation, member.status);
            let expected =
                known.claim.max(known.received.take()).unwrap_or((Incarnation::default(), Status::Dead));
            let describe = || format!("{} has {claim:?} for {} after {expected:?}", at.node, member.id);
            ensure(claim >= expected && claim.0 == expected.0, "the greatest claim wins", describe)?;
            if claim > expected && expected.1 == Status::Alive {
                let has_failed = self.failed.contains(&member.id) || known.is_unanswered;
                ensure(has_failed, "only a member that does not answer is suspected", describe)?;
            }
            if known.claim != Some(expected) {
                known.changed = (self.last_step, now);
            }
            if let (true, Status::Dead, Some(since), Some(clock)) =
                (claim > expected, claim.1, known.changed.0, at.clock)
            {
                ensure(
                    clock.since(since) >= SHORTEST_SUSPICION * probe_interval,
                    "no suspicion ends early",
                    describe,
                )?;
            }
            if known.claim.replace(claim) != Some(claim) {
                known.changed = (self.last_step, now);
            }
            let is_late =
                claim.1 == Status::Suspect && now - known.changed.1 > LONGEST_SUSPICION * probe_interval;
            ensure(!is_late || is_wake_due, "each suspicion ends in time", describe)?;
            let (incarnation, status) = known.reported.unwrap_or((Incarnation::default(), Status::Dead));
            let is_reported = (incarnation.starts, status) == (claim.0.starts, claim.1);
            ensure(is_reported, "each change of a member is reported", describe)?;
        }
        let reported = machine.counters().foreign_messages;
        ensure(reported == self.foreign_messages, "each message of another fleet is reported", || {
            format!("{at} reports {reported} of {}", self.foreign_messages)
        })?;
        self.failed.clear();
        for known in self.members.values_mut() {
            known.since_own_messages.clear();
        }
        (self.last_step, self.deadline) = (at.clock, machine.deadline());
        // The worst health stretches an interval eight times, and a pause adds as much again.
        machine
            .deadline()
            .map_or(Ok(()), |deadline| check_deadline(at, Some(deadline), 16 * probe_interval, "next probe"))
    }
}
