//! The running members of a fleet, by SWIM.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use quorate::cluster::{self, Cluster};
use quorate::space::Heap;
use quorate::swim::{self, Config, Leave, Status, Swim};
use quorate::{ClusterId, Instant, Machine as _, NodeId};

use super::launch::{MAX_NODES, launch};
use super::{Builder, Running};
use crate::error::{Error, ErrorKind};
use crate::event_loop::Runtime;
use crate::node::{Conditions, Event, Service, StopReason};
use crate::start::{NodeKind, application_id};
use crate::sync::{Monitor, lock};

const MAX_MEMBERS: usize = 2048;
const REMEDY: &str = "a member needs none of them: empty its directory, and start it again";

type Machine = Swim<Heap<MAX_NODES, 1, 1, 256>, MAX_MEMBERS>;
type Members = BTreeMap<NodeId, FleetMember>;

/// One member of a fleet. The member learns which other members are running. It needs one contact to join,
/// and there is no leader.
///
/// Any node with the same [`name`](Builder::name) can join, with or without its earlier data. A member that
/// calls [`shutdown`](Self::shutdown) announces that it leaves, so the other members need not wait for a
/// timeout. **The list of members is only a hint**: a member that is reported as dead may be running.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("Fleet({})", self.node.port.handle.id())]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Fleet<R: Runtime> {
    node: Running<Publisher, R>,
    view: Arc<Monitor<View>>,
}

/// A member of a [`Fleet`], as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct FleetMember {
    /// The address that the member has passed to `Fleet::at`.
    pub address: String,
    /// `Dead` if the member has failed or has left the fleet.
    pub status: Status,
}

/// The changes of a [`Fleet`]. A slow reader gets only the latest state of each member.
#[derive(Debug)]
pub struct FleetChanges<R: Runtime> {
    fleet: Fleet<R>,
    reported: Arc<Mutex<Members>>,
}

impl<R: Runtime> NodeKind for Fleet<R> {
    type Runtime = R;
    type Settings = ();

    fn launch(builder: Builder<Self>) -> BoxFuture<'static, Result<Self, Error>> {
        let settings = builder.settings;
        let this_member = FleetMember { address: settings.address.clone(), status: Status::Alive };
        let members = [(cluster::address_id(&settings.address), this_member)].into();
        let view = Arc::new(Monitor::new(View { members, ..View::default() }));
        let publisher = Publisher { view: Arc::clone(&view), has_changed: true, must_leave: false };

        let fleet_id = ClusterId::new(application_id(&settings.name));
        let config = move |id, contacts: &[_]| Config { fleet: fleet_id, ..Config::new(id, contacts) };
        Box::pin(
            async move { Ok(Self { node: launch(settings, config, |_| publisher, REMEDY).await?, view }) },
        )
    }
}

impl<R: Runtime> Fleet<R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with [`start`](Builder::start). [`joined`](Self::joined) waits for the other members.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> Builder<Self> {
        Builder::new(Some("Fleet"), address, directory, ())
    }

    /// The members that are alive or suspected, including this node, sorted by address. Empty once this node
    /// has stopped.
    #[must_use]
    pub fn members(&self) -> Vec<FleetMember> {
        let mut members = self.view.read(|view| Vec::from_iter(view.members.values().cloned()));
        members.sort();
        members
    }

    /// Returns a stream of changes. The stream first reports each current member, and then each member that
    /// joins, is suspected, recovers or dies.
    #[must_use]
    pub fn changes(&self) -> FleetChanges<R> {
        FleetChanges { fleet: self.clone(), reported: Arc::default() }
    }

    /// Waits until this node has learned of another member. Returns at once if the node has no contacts.
    /// Fails after the [`timeout`](Builder::timeout), with an error that lists why each contact is
    /// unreachable. The node keeps trying to join even then.
    pub fn joined(&self) -> BoxFuture<'static, Result<(), Error>> {
        let node = self.node.port();
        let view = Arc::clone(&self.view);
        Box::pin(async move {
            // The members include this node. It needs one more member, unless it has no contacts.
            let needed_peers = node.peers.len().min(1);
            let joined = view.until(|view| (view.members.len() > needed_peers).then_some(()));
            if node.within(node.timeout, joined).await?.is_some() {
                return Ok(());
            }

            let causes: String = view.read(|view| {
                view.errors.iter().map(|(address, cause)| format!("; {address}: {cause}")).collect()
            });
            let advice = "list a running member, and use the `name` of its fleet";
            Err(Error::new(ErrorKind::Unavailable, format!("no contact has answered: {advice}{causes}")))
        })
    }

    /// Leaves the fleet, and shuts the node down. If the future is dropped, the node may keep running: call
    /// this again.
    ///
    /// # Errors
    /// The node had stopped before for another reason, or its disk hangs.
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(self.node.clone().shut_down())
    }

    /// Waits until the node has stopped and closed its files.
    ///
    /// # Errors
    /// The node was not shut down.
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.node.stopped()
    }
}

impl<R: Runtime> FleetChanges<R> {
    /// Waits for the next change. Dropping the future loses no change. Fails once the node has stopped.
    pub fn next(&self) -> BoxFuture<'static, Result<FleetMember, Error>> {
        let fleet = self.fleet.clone();
        let reported = Arc::clone(&self.reported);
        Box::pin(async move {
            // The closure returns `None` to keep waiting, and `Some(None)` if the node has stopped.
            let next_change = |view: &mut View| {
                if view.has_stopped {
                    return Some(None);
                }
                take_difference(&mut lock(&reported), &view.members).map(Some)
            };
            let Some(change) = fleet.view.until(next_change).await else {
                return Err(fleet.node.port.stop_error().await);
            };
            Ok(change)
        })
    }
}

/// Finds one member in which the two lists differ, updates it in `reported`, and returns it. A member that
/// has vanished is returned as dead. Returns `None` if the lists are equal.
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

/// Publishes the member list of the machine to other threads.
struct Publisher {
    view: Arc<Monitor<View>>,
    has_changed: bool,
    must_leave: bool,
}

impl Service for Publisher {
    type Machine = Machine;
    type Request = Infallible;
    type Job = Infallible;

    fn on_request(&mut self, _: Instant, _: Infallible, _: &mut Cluster<Machine>) {}

    fn refuse(_: Infallible, _: &StopReason) {}

    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<Machine>) {
        if self.must_leave {
            self.must_leave = false;
            _ = machine.request(now, cluster::Request::Machine(Leave));
        }
    }

    fn on_event(&mut self, _: Event<'_, Machine>) {
        self.has_changed = true;
    }

    /// Publishes the running members and the connection errors, if either may have changed.
    fn after_poll(&mut self, machine: &Cluster<Machine>, conditions: Conditions<'_>) {
        let errors = conditions.connection_errors();
        if !self.has_changed && self.view.read(|view| view.errors == errors) {
            return;
        }
        self.has_changed = false;

        let running =
            machine.machine().into_iter().flat_map(Swim::members).filter(|member| member.is_running());
        let members = Members::from_iter(running.filter_map(|&swim::Member { id, status, .. }| {
            Some((id, FleetMember { address: conditions.address_of(id)?.into(), status }))
        }));
        self.view.update(|view| {
            view.members = members;
            view.errors = errors;
        });
    }

    fn on_shutdown(&mut self) {
        self.must_leave = true;
    }

    fn on_stop(&mut self, _: &StopReason, _: bool) {
        self.view.update(|view| *view = View { has_stopped: true, ..View::default() });
    }
}
