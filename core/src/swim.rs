//! SWIM: the members of a fleet notice which of them are running, with a constant load on each.
//!
//! Sources: A. Das, I. Gupta, A. Motivala, *SWIM: Scalable Weakly-consistent Infection-style Process Group
//! Membership Protocol*, DSN 2002; A. Dadgar, J. Phillips, J. Currey, *Lifeguard: Local Health Awareness for
//! More Accurate Failure Detection*, DSN 2018. The numbers are those of HashiCorp's memberlist.
//!
//! # Guarantees
//!
//! - *Completeness*: each running member notices a member that has stopped.
//! - *Accuracy*: a running member that was wrongly declared dead is alive again for all others once they can
//!   exchange messages with it.
//! - Gossip does not bring back a member that a node has forgotten. Only that member's own message does.
//! - Fleets with different [names](Config::fleet) stay apart.
//! - No message is longer than [`Config::message_bytes`].
//!
//! The members may disagree at any time, and a member that is declared dead may be running. So the protocol
//! gives only hints. A resource that must have a single owner needs a [log](crate::raft).
//!
//! # Assumptions
//!
//! Messages may be lost, duplicated, reordered and delayed. Clocks may jump, and a node may pause.
//! Byzantine faults are not tolerated.
//!
//! # States of a member
//!
//! ```text
//!   (unknown) ---------> Alive           it sends a message, or another member reports it
//!   Alive -------------> Suspect         a probe fails, directly and through other members
//!   Suspect -----------> Dead            it does not refute the suspicion in time
//!   Alive, Suspect ----> Dead            it leaves
//!   Suspect, Dead -----> Alive           it refutes or starts again, with a higher incarnation
//!   Dead --------------> (unknown)       after `forget_after`, or if a full table needs the entry
//! ```
//!
//! Of two claims about a member, the greater one wins. Claims are ordered by incarnation, and then by status:
//! alive, suspect, dead. So the members eventually agree, in whatever order they hear the claims.

mod absent;
mod config;
mod durable_machine;
#[doc(hidden)]
pub mod failure_detector;
mod member;
mod message;

pub use config::{Config, Counters};
pub use member::{Incarnation, Member, Status};
pub use message::{Message, MessageKind, Probe, Update};

use crate::machine::durable::Ledger;
use crate::rng::mix;
use crate::space::{List, Window};
use crate::time::duration_to_micros;
use crate::{Batch, Input, Instant, Machine, NodeId, Output, OutputOf, RestoreError, Rng, Space, StoreOwner};
use core::cmp::Ordering;
use core::convert::Infallible;
use core::time::Duration;

/// The number of members that are asked to repeat a failed probe. Each round of gossip goes to the same
/// number of members.
const FANOUT: usize = 3;
/// The highest, and worst, local health score. At this score, the probe timeouts are 8 times as long.
const MAX_HEALTH_SCORE: u8 = 7;

/// A member of a fleet. It knows up to `MEMBERS` members, this one included.
///
/// `S::PEERS` limits the contacts in the settings. `S::REQUESTS` limits the messages that wait for the
/// driver, and the members in a message.
#[derive(Debug)]
pub struct Swim<S: Space, const MEMBERS: usize> {
    config: Config<S>,
    ledger: Ledger,
    rng: Rng,
    now: Instant,
    /// Total time for which this node was not called although a timer had expired. The protocol's timers do
    /// not count this time.
    paused_micros: u64,
    /// The known members, beginning with this node. The dead members are in the order of their deaths.
    members: S::Items<Member, MEMBERS>,
    /// True if an unknown member may be a forgotten one.
    has_forgotten: bool,
    /// Forgotten members that may be behind a partition, the latest first.
    spare_contacts: heapless::Vec<NodeId, { absent::MAX_SPARE_CONTACTS }>,
    /// The sender of the last disputed claim, and the member that the sender believes to be running.
    dispute: Option<(NodeId, NodeId)>,
    verifications_left: u8,
    probe: ActiveProbe,
    /// Number of the current round. Each running member is probed once in a round.
    round: u32,
    gossip_at: Instant,
    /// Lifeguard's local health multiplier, minus 1. It rises when this node seems to be slow or cut off.
    health_score: u8,
    outbox: S::Requests<(NodeId, MessageKind)>,
    /// The claims in the last message. `last_message` is that message's number.
    updates: S::RequestSlots<Update>,
    last_message: u32,
    counters: Counters,
}

/// The last probe.
#[derive(Debug)]
struct ActiveProbe {
    target: NodeId,
    number: u32,
    started_at: Instant,
    stage: ProbeStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeStage {
    /// The target has answered, or no answer is expected.
    Done,
    /// The target has not answered yet.
    Direct,
    /// `asked` other members were asked to probe the target. `silent` of them have not confirmed the request.
    Indirect { asked: u8, silent: u8 },
}

/// The request to leave the fleet. The member reports its own death to three others, and is silent until its
/// next start. If these messages are lost, the others detect its absence as they detect a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leave;

/// The status of a member changed, or it has restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// The member that changed, which is never this node itself.
    pub member: NodeId,
    /// The member's incarnation, in which `starts` rises with each restart.
    pub incarnation: Incarnation,
    /// The latest status. Changes between two polls are not reported one by one.
    pub status: Status,
}

impl<S: Space, const MEMBERS: usize> Swim<S, MEMBERS> {
    /// Creates a member. `stored_starts` is its last record, or 0 without one. `seed` must differ between
    /// restarts.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn new(config: Config<S>, stored_starts: u32, seed: u64, now: Instant) -> Result<Self, RestoreError> {
        let mut member = Self::unrestored(config, now);
        member.start(stored_starts, seed)?;
        Ok(member)
    }

    fn unrestored(config: Config<S>, now: Instant) -> Self {
        Self {
            members: S::Items::from_items([Member::alive(config.id, Incarnation::default(), now)]),
            has_forgotten: false,
            spare_contacts: heapless::Vec::new(),
            dispute: None,
            verifications_left: absent::MAX_VERIFICATIONS,
            probe: ActiveProbe { target: config.id, number: 0, started_at: now, stage: ProbeStage::Done },
            config,
            ledger: Ledger::new(0),
            rng: Rng::new(0),
            now,
            paused_micros: 0,
            round: 0,
            gossip_at: now,
            health_score: 0,
            outbox: S::Requests::default(),
            updates: S::RequestSlots::default(),
            last_message: 0,
            counters: Counters::default(),
        }
    }

    fn start(&mut self, stored_starts: u32, seed: u64) -> Result<(), RestoreError> {
        self.config.check(MEMBERS)?;
        let seed = mix(seed ^ mix(self.config.id.get()));
        self.rng = Rng::new(seed);
        self.ledger = Ledger::new(seed);

        // If a start reused an incarnation, an old claim that this member is dead would outrank the new claim
        // that it is alive.
        self.own_mut().incarnation.starts = stored_starts.saturating_add(1);
        self.ledger.stage();
        Ok(())
    }

    /// The known members, this one first. The dead stay for [`Config::forget_after`].
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member with this ID, if it is known.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The nodes that this one pings even if they are not known members. These are the configured contacts,
    /// and the last few members that this node forgot while at least half of all members were dead.
    pub fn contacts(&self) -> impl Iterator<Item = NodeId> {
        self.config.contacts.iter().chain(&self.spare_contacts).copied()
    }

    /// The incarnation of this member. It increases with each restart.
    pub fn incarnation(&self) -> Incarnation {
        self.own().incarnation
    }

    /// Numbers of dropped messages and claims.
    pub const fn counters(&self) -> Counters {
        Counters { foreign_receipts: self.ledger.foreign(), ..self.counters }
    }

    fn own(&self) -> &Member {
        let Some(own) = self.members.first() else { unreachable!("a member knows itself") };
        own
    }

    fn own_mut(&mut self) -> &mut Member {
        let Some(own) = self.members.first_mut() else { unreachable!("a member knows itself") };
        own
    }

    /// Number of running members, this one included.
    fn running_count(&self) -> u32 {
        self.members.iter().filter(|member| member.is_running()).count() as u32
    }

    /// Number of messages that repeat a change: 4 for each decimal digit of the number of running members.
    fn transmission_limit(&self) -> u8 {
        4 * (self.running_count().ilog10() as u8 + 1)
    }

    /// The time by which this node's timers run. It excludes pauses.
    const fn time(&self) -> Instant {
        Instant::from_micros(self.now.as_micros().saturating_sub(self.paused_micros))
    }

    /// Lengthens a timeout by the local health multiplier.
    fn scaled(&self, timeout: Duration) -> Duration {
        timeout.saturating_mul(1 + u32::from(self.health_score))
    }

    fn change_health_score(&mut self, by: i8) {
        self.health_score = self.health_score.saturating_add_signed(by).min(MAX_HEALTH_SCORE);
    }

    /// Advances the clock, and detects whether this node was paused.
    fn advance(&mut self, now: Instant) {
        let now = now.max(self.now);
        let timeout = self.scaled(self.config.probe_timeout);

        if let Some(deadline) = self.deadline() {
            let due_at = deadline.max(self.now);
            let lateness = now.since(due_at);
            // A timer that fires this late shows that this node was paused. The answers of healthy members
            // may be waiting unread, although their timeouts appear to have expired.
            if lateness > timeout {
                // The timers also go back by up to one probe timeout, which leaves time to read the waiting
                // messages.
                let grace = timeout.min(due_at.since(self.now));
                self.paused_micros += duration_to_micros(lateness + grace);
                self.change_health_score(1);
            }
        }

        self.now = now;
    }

    fn send(&mut self, to: NodeId, kind: MessageKind) {
        let queued = self.outbox.push_back((to, kind));
        if queued.is_err() {
            self.counters.dropped_messages += 1;
        }
    }

    /// Sends a message to up to `FANOUT` other running members, starting at a random position in the member
    /// list, and skipping `except`. Returns the number of recipients.
    fn send_to_some(&mut self, kind: MessageKind, except: NodeId) -> u8 {
        let count = self.members.len();
        let own_id = self.config.id;
        let first = self.rng.below(count as u64) as usize;
        let others = self.members.iter().cycle().skip(first).take(count);
        let others =
            others.filter(|member| member.is_running() && member.id != own_id && member.id != except);
        let recipients: heapless::Vec<NodeId, FANOUT> = others.take(FANOUT).map(|member| member.id).collect();

        for &to in &recipients {
            self.send(to, kind);
        }
        recipients.len() as u8
    }

    fn on_message(&mut self, from: NodeId, message: &Message<'_>) {
        // A message of another fleet has no effect, and gets no answer.
        if message.fleet != self.config.fleet {
            self.counters.foreign_messages += 1;
            self.counters.last_foreign_sender = Some((from, message.fleet));
            return;
        }

        // This node verifies one disputed claim per message with a ping. The claim is chosen at random, so
        // that stale claims cannot keep a true claim from being verified.
        let mut disputed = None;
        message.updates.for_each(|update| {
            self.on_update(from, update);
            if self.is_disputed(update) {
                disputed = disputed.max(Some((self.rng.next(), update.member)));
            }
        });

        self.on_probe_message(from, message.kind);
        if let Some((_, member)) = disputed {
            self.verify(from, member);
        }
    }

    /// Performs the step of a probe that a message asks for: answers a ping, relays an indirect probe, or
    /// records an answer to this node's current probe.
    fn on_probe_message(&mut self, from: NodeId, kind: MessageKind) {
        match kind {
            MessageKind::Ping(probe) => self.send(from, MessageKind::Ack(probe)),
            MessageKind::PingRequest { probe, target } => {
                self.send(from, MessageKind::Relaying { number: probe.number });
                self.relay(target, MessageKind::Ping(probe));
            }
            MessageKind::Relaying { number } => {
                if let ProbeStage::Indirect { silent, .. } = &mut self.probe.stage
                    && number == self.probe.number
                {
                    *silent = silent.saturating_sub(1);
                }
            }
            MessageKind::Ack(probe) if probe.prober != self.config.id => {
                self.relay(probe.prober, MessageKind::Ack(probe));
            }
            MessageKind::Ack(probe) => {
                // A late answer to an earlier probe says nothing about the current target.
                let is_current = probe.number == self.probe.number;
                if is_current && self.probe.stage != ProbeStage::Done {
                    self.probe.stage = ProbeStage::Done;
                    self.change_health_score(-1);
                }
            }
            MessageKind::Gossip => {}
        }
    }

    /// Passes on a probe or its answer.
    fn relay(&mut self, to: NodeId, kind: MessageKind) {
        if to != self.config.id && self.member(to).is_some() {
            self.send(to, kind);
        } else {
            self.counters.invalid_messages += 1;
        }
    }

    /// Adopts a claim about a member if it is greater than the known one.
    fn on_update(&mut self, from: NodeId, update: &Update) {
        // A claim is dropped if no incarnation is left to refute it.
        if update.incarnation.refutations == u32::MAX {
            self.counters.invalid_messages += 1;
            return;
        }

        let time = self.time();
        let found = self.members.iter_mut().enumerate().find(|(_, member)| member.id == update.member);
        let Some((position, member)) = found else {
            self.add(from, update);
            return;
        };
        if member.id == self.config.id {
            self.refute(update);
            return;
        }

        let is_new_death = update.rank() > member.rank() && update.status == Status::Dead;
        // The greater claim wins, so that all members agree in the end.
        match update.rank().cmp(&member.rank()) {
            Ordering::Less => return,
            Ordering::Equal => {}
            Ordering::Greater => member.change(update.incarnation, update.status, time),
        }
        if update.status == Status::Suspect {
            member.accuse(update.accuser.unwrap_or(from));
        }
        // A departure is remembered, for the members that its gossip misses.
        if update.is_departure() {
            member.has_left = true;
        }

        // Move the member to the end, to keep the dead in the order of their deaths.
        if is_new_death && let Some(from_member) = self.members.get_mut(position..) {
            from_member.rotate_left(1);
        }
    }

    /// Adds a member. If the table is full, the member replaces a dead one.
    fn add(&mut self, from: NodeId, update: &Update) {
        if update.status != Status::Alive {
            return;
        }
        // Gossip may be older than a death that this node has forgotten. So a node that has forgotten a
        // member adds only members from which it hears directly.
        if self.has_forgotten && from != update.member {
            return;
        }

        if self.members.len() == MEMBERS {
            self.forget_oldest();
        }
        let mut member = Member::alive(update.member, update.incarnation, self.time());
        member.probe_order = (self.round, self.rng.next() as u32);
        let added = self.members.push(member);
        if added.is_err() {
            self.counters.table_full += 1;
        }

        self.spare_contacts.retain(|&contact| contact != update.member);
    }

    /// Refutes a claim about this node that outranks the node's own state, by moving to a higher incarnation.
    /// Such a claim says that this node is suspected or dead, or has an incarnation that this node has
    /// forgotten.
    fn refute(&mut self, update: &Update) {
        let time = self.time();
        let own_rank = self.own().rank();
        if update.rank() <= own_rank {
            return;
        }

        let Incarnation { starts, refutations } = update.incarnation;
        let incarnation = if starts > own_rank.0.starts {
            // A member that has lost its record continues from the number of starts that others remember, and
            // stores the new number.
            self.ledger.stage();
            Incarnation { starts: starts.saturating_add(1), refutations: 0 }
        } else {
            Incarnation { starts, refutations: refutations + 1 }
        };

        self.own_mut().change(incarnation, Status::Alive, time);
        self.change_health_score(1);
    }

    /// The time at which a suspected member counts as dead: after 4 to 24 probe intervals, times log10 of the
    /// number of members. Independent accusers shorten the time. Returns `None` if the member is not
    /// suspected.
    fn suspicion_deadline(&self, member: &Member, running: u32) -> Option<Instant> {
        /// Lifeguard's factor for the timeout, indexed by the number of confirmations:
        /// `6 - 5 ln(confirmations + 1) / ln(3)`.
        const FACTORS_THOUSANDTHS: [u64; Member::MAX_ACCUSERS] = [6_000, 2_845, 1_000];

        let confirmations = member.accusers.len().checked_sub(1)?;
        // With three members or fewer, a suspicion cannot get two confirmations, so the shortest timeout
        // applies.
        let factor =
            if running > 3 { FACTORS_THOUSANDTHS.get(confirmations).unwrap_or(&1_000) } else { &1_000 };
        // Approximates log10(`running`) as 0.301 times the number of bits in `running`, but at least 1.
        let scale_thousandths = u64::from(301 * (running.ilog2() + 1)).max(1_000);

        let interval = duration_to_micros(self.config.probe_interval);
        let micros = interval.saturating_mul(4 * scale_thousandths * factor) / 1_000_000;
        Some(member.changed_at.after_micros(micros))
    }

    fn on_wake(&mut self) {
        let time = self.time();
        let running = self.running_count();

        if self.has_news() && time >= self.gossip_at {
            self.gossip_at = time.after(self.config.gossip_interval);
            self.send_to_some(MessageKind::Gossip, self.config.id);
        }

        self.expire_suspicions(time, running);

        if time >= self.probe_deadline() {
            self.on_probe_timeout();
        }
    }

    /// Declares dead each suspect whose time for a refutation is over.
    fn expire_suspicions(&mut self, time: Instant, running: u32) {
        // Iterate backwards, because a member that dies moves to the end of the list, which shifts the later
        // members.
        for position in (0..self.members.len()).rev() {
            if let Some(member) = self.members.get(position)
                && self.suspicion_deadline(member, running).is_some_and(|deadline| deadline <= time)
            {
                let death = Update { status: Status::Dead, accuser: None, ..member.to_update() };
                self.on_update(self.config.id, &death);
            }
        }
    }

    /// Returns true if some change still has to be gossiped, and another running member can receive it.
    fn has_news(&self) -> bool {
        let limit = self.transmission_limit();
        self.running_count() > 1 && self.members.iter().any(|member| member.transmissions < limit)
    }

    fn probe_deadline(&self) -> Instant {
        let wait = match self.probe.stage {
            ProbeStage::Direct => self.config.probe_timeout,
            ProbeStage::Done | ProbeStage::Indirect { .. } => self.config.probe_interval,
        };
        self.probe.started_at.after(self.scaled(wait))
    }

    /// Advances the current probe when its timer expires. An unanswered direct probe is repeated through
    /// other members, and an unanswered indirect probe usually makes the target a suspect. Once the probe is
    /// over, the next one begins.
    fn on_probe_timeout(&mut self) {
        let ActiveProbe { target, number, stage, .. } = self.probe;
        match stage {
            ProbeStage::Done => {}
            ProbeStage::Direct => {
                let probe = Probe { prober: self.config.id, number };
                let asked = self.send_to_some(MessageKind::PingRequest { probe, target }, target);
                self.probe.stage = ProbeStage::Indirect { asked, silent: asked };
                return;
            }
            ProbeStage::Indirect { asked, silent } => {
                // If none of the members that were asked has confirmed, the likely cause is that this node is
                // cut off. In that case this node accuses the target only if its own health score has already
                // reached the maximum.
                if asked == 0 || silent < asked || self.health_score == MAX_HEALTH_SCORE {
                    self.accuse(target);
                }
                self.change_health_score(if asked == 0 { 1 } else { silent as i8 });
            }
        }

        self.begin_probe();
        self.forget_expired();
        self.search();
        self.verifications_left = absent::MAX_VERIFICATIONS;
    }

    fn accuse(&mut self, target: NodeId) {
        if let Some(member) = self.member(target).filter(|member| member.is_running()) {
            let accuser = Some(self.config.id);
            let suspicion = Update { status: Status::Suspect, accuser, ..member.to_update() };
            self.on_update(self.config.id, &suspicion);
        }
    }

    /// Probes the next running member of the round.
    fn begin_probe(&mut self) {
        let own_id = self.config.id;
        let random = self.rng.next() as u32;
        let number = self.probe.number.checked_add(1).unwrap_or(Probe::OF_ABSENT + 1);
        self.probe = ActiveProbe { target: own_id, number, started_at: self.time(), stage: ProbeStage::Done };

        let targets = self.members.iter_mut().filter(|member| member.id != own_id && member.is_running());
        let Some(member) = targets.min_by_key(|member| member.probe_order) else {
            // Without other running members, the health score is reset. This node cannot accuse anybody, and
            // longer intervals would only delay its search for absent members.
            self.health_score = 0;
            return;
        };

        self.round = self.round.max(member.probe_order.0);
        member.probe_order = (self.round + 1, random);

        self.probe.target = member.id;
        self.probe.stage = ProbeStage::Direct;
        self.send(self.probe.target, MessageKind::Ping(Probe { prober: own_id, number }));
    }

    /// Selects the members that the next message reports, until the message is full. In order of priority:
    ///
    /// 1. this member;
    /// 2. the recipient, if it has to refute a claim;
    /// 3. a dead member that the recipient believes to be running;
    /// 4. the latest changes;
    /// 5. the running members that were reported longest ago.
    fn select_updates(&mut self, to: NodeId) {
        let own_id = self.config.id;
        let limit = self.transmission_limit();
        let disputed = self.dispute.take_if(|(claimant, _)| *claimant == to).map(|(_, member)| member);

        self.updates.clear();
        self.last_message = self.last_message.wrapping_add(1);
        for member in self.members.iter_mut() {
            member.age_death(limit);
        }

        let mut free_bytes = self.config.message_bytes.saturating_sub(MessageKind::MAX_BYTES);
        loop {
            let unreported =
                self.members.iter_mut().filter(|member| member.last_message != self.last_message);
            let candidates = unreported
                .filter(|member| !member.is_long_dead() || member.id == to || Some(member.id) == disputed);
            let next = candidates.min_by_key(|member| {
                let is_accused = member.id == to && member.status != Status::Alive;
                let age = (member.transmissions.min(limit), member.last_message);
                (member.id != own_id, !is_accused, Some(member.id) != disputed, age)
            });
            let Some(member) = next else { return };

            let mut update = member.to_update();
            // An old death is passed on only as a suspicion, since the recipient may still be in contact with
            // that member. That is impossible if the member has left.
            if member.is_long_dead() && !member.has_left && member.id != to {
                update.status = Status::Suspect;
            }

            let Some(remaining_bytes) = free_bytes.checked_sub(update.encoded_bytes()) else { return };
            let added = self.updates.push(update);
            if added.is_err() {
                return;
            }

            free_bytes = remaining_bytes;
            member.last_message = self.last_message;
            member.transmissions = member.transmissions.saturating_add(1);
        }
    }
}

impl<S: Space, const MEMBERS: usize> Machine for Swim<S, MEMBERS> {
    type Request = Leave;
    type Ticket = ();
    type Refusal = Infallible;
    type Message<'a> = Message<'a>;
    /// Number of starts of the node.
    type Record<'a> = (StoreOwner, u32);
    type Event<'a> = Event;

    fn request(&mut self, _: Instant, Leave: Leave) -> Result<(), Infallible> {
        self.own_mut().has_left = true;
        self.send_to_some(MessageKind::Gossip, self.config.id);
        Ok(())
    }

    fn handle(&mut self, now: Instant, input: Input<Message<'_>>) {
        self.advance(now);
        match input {
            Input::Message { .. } | Input::Wake if self.own().has_left => {}
            Input::Message { from, .. } if from == self.config.id => self.counters.invalid_messages += 1,
            Input::Message { from, message } => self.on_message(from, &message),
            Input::Saved(receipt) => _ = self.ledger.accept(receipt),
            Input::Wake => self.on_wake(),
        }
        assert!(self.own().id == self.config.id, "no other member takes the place of this one");
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        if self.ledger.has_unsaved() {
            let starts = self.own().incarnation.starts;
            return Some(Output::Save(
                self.ledger.write((StoreOwner::new(self.config.id, &[]), starts), true),
            ));
        }

        if let Some(changed) = self.members.iter_mut().skip(1).find(|member| !member.is_reported) {
            changed.is_reported = true;
            let Member { id: member, incarnation, status, .. } = *changed;
            return Some(Output::Event(Event { member, incarnation, status }));
        }

        // If a crash lost the record of a start that other members know, this node would reuse that
        // incarnation.
        if !self.ledger.is_durable(self.ledger.epoch()) {
            return None;
        }

        let (to, kind) = self.outbox.pop_front()?;
        self.select_updates(to);
        let message = Message { fleet: self.config.fleet, kind, updates: Batch::from_slice(&self.updates) };
        Some(Output::Send { to, message })
    }

    fn deadline(&self) -> Option<Instant> {
        if self.own().has_left || !self.ledger.is_durable(self.ledger.epoch()) {
            return None;
        }

        let running = self.running_count();
        let suspicions = self.members.iter().filter_map(|member| self.suspicion_deadline(member, running));
        let gossip = self.has_news().then_some(self.gossip_at);
        let next = suspicions.chain(gossip).fold(self.probe_deadline(), Instant::min);
        Some(next.after_micros(self.paused_micros))
    }
}
