//! A fleet of SWIM members with a network in virtual time.

use quorate::swim::{Config, Event, Message, MessageKind, Status, Swim, Update};
use quorate::{Batch, ClusterId, Input, Instant, Machine, NodeId, Output, Space};
use std::collections::BTreeMap;
use std::time::Duration;

/// The name in the default settings.
pub const FLEET: ClusterId = ClusterId::new(0);
/// Latency of each message.
const LATENCY: Duration = Duration::from_millis(1);

/// A message on its way.
#[derive(Clone, Debug, PartialEq)]
pub struct Sent {
    pub from: NodeId,
    pub to: NodeId,
    pub kind: MessageKind,
    pub updates: Vec<Update>,
}

/// Members with the IDs 1 to `n`. Each has the first one as its contact.
pub struct Fleet<S: Space, const MEMBERS: usize> {
    pub now: Instant,
    /// `None` for a member that has stopped.
    pub members: Vec<Option<Swim<S, MEMBERS>>>,
    /// A member is not called before this time.
    paused_until: Vec<Instant>,
    in_flight: BTreeMap<(Instant, usize), Sent>,
    /// Decides which messages are lost.
    pub is_lost: fn(&Sent) -> bool,
    pub sent: Vec<Sent>,
    pub events: Vec<(Instant, NodeId, Event)>,
}

pub const fn node(id: u64) -> NodeId {
    NodeId::new(id)
}

impl<S: Space, const MEMBERS: usize> Fleet<S, MEMBERS> {
    pub fn new(count: u64) -> Self {
        let mut fleet = Self {
            now: Instant::default(),
            members: Vec::new(),
            paused_until: vec![Instant::default(); count as usize],
            in_flight: BTreeMap::new(),
            is_lost: |_| false,
            sent: Vec::new(),
            events: Vec::new(),
        };
        for id in 1..=count {
            fleet.members.push(None);
            fleet.start(id, 0);
        }
        fleet
    }

    /// Starts a member that was started before this number of times.
    pub fn start(&mut self, id: u64, stored_starts: u32) {
        let config = Config::new(node(id), &[node(1)]);
        let seed = id << 32 | u64::from(stored_starts);
        let member = Swim::new(config, stored_starts, seed, self.now).expect("the settings are valid");
        self.members[id as usize - 1] = Some(member);
        self.drain(id as usize - 1);
    }

    pub fn stop(&mut self, id: u64) {
        self.members[id as usize - 1] = None;
    }

    /// Does not call a member for a while. Its messages wait.
    pub fn pause(&mut self, id: u64, duration: Duration) {
        self.paused_until[id as usize - 1] = self.now.after(duration);
    }

    /// The status of a member for each other one that is running. `None` if it is unknown.
    pub fn opinions(&self, id: u64) -> Vec<Option<Status>> {
        let others = self.members.iter().flatten().filter(|other| other.members()[0].id != node(id));
        others.map(|other| other.member(node(id)).map(|member| member.status)).collect()
    }

    /// Returns true if the running members agree that they are alive.
    pub fn is_complete(&self) -> bool {
        let running = (1..).zip(&self.members).filter(|(_, member)| member.is_some());
        running
            .into_iter()
            .all(|(id, _)| self.opinions(id).iter().all(|status| *status == Some(Status::Alive)))
    }

    /// Runs until the condition is true. Returns the time that it took, or `None` after the limit.
    pub fn run_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> Option<Duration> {
        let (start, end) = (self.now, self.now.after(limit));
        while !condition(self) {
            if !self.step(end) {
                return None;
            }
        }
        Some(self.now.since(start))
    }

    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        while self.step(end) {}
    }

    /// Handles the next timer or message. A timer is first, as for a driver that wakes its machine before it
    /// reads.
    fn step(&mut self, end: Instant) -> bool {
        let deadline = |at: usize| {
            let due = self.members[at].as_ref().and_then(Machine::deadline)?;
            Some((due.max(self.paused_until[at]).max(self.now), at))
        };
        let timer = (0..self.members.len()).filter_map(deadline).min();
        let arrival = self.in_flight.first_key_value().map(|(&(at, _), _)| at);
        match timer {
            Some((due, at)) if due <= end && arrival.is_none_or(|arrival| due <= arrival) => {
                self.now = due;
                self.handle(at, Input::Wake);
            }
            _ if arrival.is_some_and(|arrival| arrival <= end) => {
                let ((due, number), sent) = self.in_flight.pop_first().expect("a message is on its way");
                self.now = due.max(self.now);
                let at = sent.to.get() as usize - 1;
                if self.paused_until[at] > self.now {
                    self.in_flight.insert((self.paused_until[at], number), sent);
                } else {
                    let updates = Batch::from_slice(&sent.updates);
                    let message = Message { fleet: FLEET, kind: sent.kind, updates };
                    self.handle(at, Input::Message { from: sent.from, message });
                }
            }
            _ => {
                self.now = end;
                return false;
            }
        }
        true
    }

    fn handle(&mut self, at: usize, input: Input<Message<'_>>) {
        if let Some(member) = &mut self.members[at] {
            member.handle(self.now, input);
            self.drain(at);
        }
    }

    fn drain(&mut self, at: usize) {
        let (now, from) = (self.now, node(at as u64 + 1));
        let Some(member) = &mut self.members[at] else { return };
        while let Some(output) = member.poll() {
            match output {
                Output::Save(write) => {
                    let receipt = write.commit(|_| Ok::<_, ()>(())).expect("this disk never fails");
                    member.handle(now, Input::Saved(receipt));
                }
                Output::Send { to, message } => {
                    let mut updates = Vec::new();
                    message.updates.for_each(|update| updates.push(*update));
                    let sent = Sent { from, to, kind: message.kind, updates };
                    if !(self.is_lost)(&sent) {
                        self.in_flight.insert((now.after(LATENCY), self.sent.len()), sent.clone());
                    }
                    self.sent.push(sent);
                }
                Output::Event(event) => self.events.push((now, from, event)),
            }
        }
    }
}
