//! The running members of a fleet, by SWIM.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use quorate::cluster::{self, Cluster};
use quorate::space::Heap;
use quorate::swim::{self, Config, Leave, Status, Swim};
use quorate::{ClusterId, Instant, Machine as _, NodeId};

use super::builder::MAX_NODES;
use super::{Builder, Door};
use crate::driver::Runtime;
use crate::node::{Conditions, Event, Service, StopReason};
use crate::replica::builder::application_id;
use crate::replica::{Error, ErrorKind};
use crate::sync::{Monitor, lock};

const MAX_MEMBERS: usize = 2048;
const REMEDY: &str = "a member needs none of them: empty its directory, and start it again";

type Machine = Swim<Heap<MAX_NODES, 1, 1, 256>, MAX_MEMBERS>;
type Members = BTreeMap<NodeId, FleetMember>;

/// One member of a fleet. It learns which others are running, from one contact and without a leader.
///
/// Any node with the same [`name`](Builder::name) can join, with or without its earlier data. With
/// [`shutdown`](Self::shutdown) a member leaves, and the others need not wait for a timeout. **The list is a
/// hint**: a member that counts as dead may be running.
#[must_use = "dropping the node stops it as in a crash"]
pub struct Fleet<R: Runtime>(Arc<Door<Publisher, R, Arc<Monitor<View>>>>);

door!(Fleet, shut_down);

/// A member of a [`Fleet`], as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FleetMember {
    /// The address that it has passed to `at`.
    pub address: String,
    /// `Dead` after it has failed or left.
    pub status: Status,
}

/// The changes of a [`Fleet`]. A slow reader gets only the latest state of each member.
#[derive(Debug)]
pub struct FleetChanges<R: Runtime> {
    fleet: Fleet<R>,
    reported: Arc<Mutex<Members>>,
}

impl<R: Runtime> Builder<Fleet<R>> {
    /// Starts the member. [`Fleet::joined`] waits for the others, and [`Builder`] lists the errors.
    pub fn start(self) -> R::Output<Result<Fleet<R>, Error>> {
        let own = FleetMember { address: self.address.clone(), status: Status::Alive };
        let view = View { members: [(cluster::address_id(&self.address), own)].into(), ..View::default() };
        let (fleet, view) = (ClusterId::new(application_id(&self.name)), Arc::new(Monitor::new(view)));
        let config = move |id, contacts: &[_]| Config { fleet, ..Config::new(id, contacts) };
        let publisher = Publisher { view: Arc::clone(&view), has_changed: true, is_leave_due: false };
        R::wait(async move { self.launch(config, |_| publisher, REMEDY, view).await.map(Fleet) })
    }
}

impl<R: Runtime> Fleet<R> {
    /// The members that are alive or suspected, with this one, sorted by address. Empty once this node has
    /// stopped.
    #[must_use]
    pub fn members(&self) -> Vec<FleetMember> {
        let mut members = self.0.shared.read(|view| Vec::from_iter(view.members.values().cloned()));
        members.sort();
        members
    }

    /// Reports each present member, and then each one that joins, is suspected, recovers or dies.
    #[must_use]
    pub fn changes(&self) -> FleetChanges<R> {
        FleetChanges { fleet: self.clone(), reported: Arc::default() }
    }

    /// Waits until this node knows another member, unless it has no contacts. After the
    /// [`timeout`](Builder::timeout), the error has the cause for each contact. The node keeps trying.
    pub fn joined(&self) -> R::Output<Result<(), Error>> {
        let (node, view) = (Arc::clone(&self.0.node), Arc::clone(&self.0.shared));
        R::wait(async move {
            let joined = view.until(|view| (view.members.len() > node.peers.len().min(1)).then_some(()));
            node.within(node.timeout, joined).await?.ok_or_else(|| {
                let mut message =
                    "no contact has answered: list a running member, and use the `name` of its fleet"
                        .to_owned();
                view.read(|view| {
                    message.extend(view.errors.iter().map(|(at, cause)| format!("; {at}: {cause}")))
                });
                Error::new(ErrorKind::Unavailable, message)
            })
        })
    }
}

impl<R: Runtime> FleetChanges<R> {
    /// Waits for the next change. A future that is dropped loses none. Fails once the node has stopped.
    pub fn next(&self) -> R::Output<Result<FleetMember, Error>> {
        let (door, reported) = (Arc::clone(&self.fleet.0), Arc::clone(&self.reported));
        R::wait(async move {
            let next = |view: &mut View| match view.has_stopped {
                true => Some(None),
                false => take_difference(&mut lock(&reported), &view.members).map(Some),
            };
            let Some(change) = door.shared.until(next).await else {
                return Err(door.node.stop_error().await);
            };
            Ok(change)
        })
    }
}

/// Updates one member in which the two lists differ, and returns it.
fn take_difference(reported: &mut Members, present: &Members) -> Option<FleetMember> {
    if let Some(&dead) = reported.keys().find(|id| !present.contains_key(id)) {
        return Some(FleetMember { status: Status::Dead, ..reported.remove(&dead)? });
    }
    let (id, member) = present.iter().find(|(id, member)| reported.get(id) != Some(member))?;
    reported.insert(*id, member.clone());
    Some(member.clone())
}

#[derive(Default)]
struct View {
    members: Members,
    /// The contacts that cannot be reached, each with the cause.
    errors: Vec<(String, String)>,
    has_stopped: bool,
}

/// Shows the members of the machine to other threads.
struct Publisher {
    view: Arc<Monitor<View>>,
    has_changed: bool,
    is_leave_due: bool,
}

impl Service for Publisher {
    type Machine = Machine;
    type Request = Infallible;
    type Job = Infallible;

    fn on_request(&mut self, _: Instant, _: Infallible, _: &mut Cluster<Machine>) {}

    fn refuse(_: Infallible, _: &StopReason) {}

    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<Machine>) {
        if std::mem::take(&mut self.is_leave_due) {
            _ = machine.request(now, cluster::Request::Machine(Leave));
        }
    }

    fn on_event(&mut self, _: Event<'_, Machine>) {
        self.has_changed = true;
    }

    fn after_poll(&mut self, machine: &Cluster<Machine>, conditions: Conditions<'_>) {
        let errors = conditions.connection_errors();
        if !std::mem::take(&mut self.has_changed) && self.view.read(|view| view.errors == errors) {
            return;
        }
        let running =
            machine.machine().into_iter().flat_map(Swim::members).filter(|member| member.is_running());
        let members = Members::from_iter(running.filter_map(|&swim::Member { id, status, .. }| {
            Some((id, FleetMember { address: conditions.address_of(id)?.into(), status }))
        }));
        self.view.update(|view| (view.members, view.errors) = (members, errors));
    }

    fn on_shutdown(&mut self) {
        self.is_leave_due = true;
    }

    fn on_stop(&mut self, _: &StopReason, _: bool) {
        self.view.update(|view| *view = View { has_stopped: true, ..View::default() });
    }
}
