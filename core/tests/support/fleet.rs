//! The verbs of scripts for a fleet of SWIM members.

use crate::driver::{App, Driver, node};
use quorate::swim::{Config, Event, Status, Swim};
use quorate::{Machine, Space};
use std::time::Duration;

pub type Fleet<S, const MEMBERS: usize> = Driver<Swim<S, MEMBERS>, Vec<Event>>;

impl<S: Space, const MEMBERS: usize> App<Swim<S, MEMBERS>> for Vec<Event> {
    fn on_event(&mut self, event: &Event) -> Option<<Swim<S, MEMBERS> as Machine>::Request> {
        self.push(*event);
        None
    }
}

impl<S: Space, const MEMBERS: usize> Fleet<S, MEMBERS> {
    /// Each member has the first one as its contact.
    pub fn new(count: u64) -> Self {
        Self::of(count, |id, ids| Config::new(id, &ids[..1]))
    }

    /// The status of a member for each other one that has not crashed. `None` if it is unknown.
    pub fn opinions(&self, id: u64) -> Vec<Option<Status>> {
        let others =
            self.hosts.iter().filter_map(|(&other, host)| host.machine.as_ref().filter(|_| other != id));
        others.map(|other| other.member(node(id)).map(|member| member.status)).collect()
    }

    /// Returns true if the running members agree that they are alive.
    pub fn is_complete(&self) -> bool {
        self.up().all(|id| self.opinions(id).iter().all(|status| *status == Some(Status::Alive)))
    }

    /// Runs until the condition is true. Returns the time that it took, or `None` after the limit.
    pub fn run_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> Option<Duration> {
        let start = self.now;
        while !condition(self) && self.now.since(start) < limit {
            self.advance(Duration::from_millis(10));
        }
        condition(self).then(|| self.now.since(start))
    }
}
