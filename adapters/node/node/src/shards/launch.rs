//! Checks the settings of a host, and runs its tasks.

use std::pin::pin;
use std::sync::Arc;

use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{Either, join, join_all, select};
use quorate::cluster::Rejection;
use quorate::placement::shards::Assignment;
use quorate_disk::Anchor;

use super::controller::Controller;
use super::factory::{Factory, MIN_REPLICA_BYTES};
use super::host::Host;
use super::layout::{self, Layout, Stored, assignment_name};
use super::router::{self, Router};
use super::supervisor::Supervisor;
use super::{Shards, ShardsBuilder};
use crate::error::{Error, ErrorKind};
use crate::node::StopReason;
use crate::replica::{Replica, ReplicaBuilder, ReplicaLaunch, ReplicaRuntime, StateMachine};
use crate::start::directory::claim_directory;
use crate::transactions::Spawn;

pub(super) async fn launch<S: StateMachine, R: Spawn>(
    builder: ShardsBuilder<S, R>,
) -> Result<Shards<S, R>, Error> {
    let ShardsBuilder { settings, own } = builder;
    let factory = Arc::new(R::unblock(move || Factory::new(&settings, own)).boxed().await?);
    let for_job = Arc::clone(&factory);
    let (builder, stored, anchor) = R::unblock(move || prepare(&for_job)).boxed().await?;

    let layout = &factory.layout;
    let launch = ReplicaLaunch::new(builder.settings, builder.own);
    let extend = |replica: &_, node: &_| Host::new(layout.clone(), anchor, stored.is_some(), replica, node);
    let (assignment, host) = Replica::launch_extended(launch, extend).await?;
    let router = Router::start(&layout.name, layout.count, &factory.client_options()).await?;

    let replicas = Arc::default();
    let supervisors = (0..layout.count).map(|shard| Supervisor::new(shard, &host, &factory, &replicas));
    let tasks = Tasks {
        controller: Controller::new(Arc::clone(&host), router.clone(), factory.client_options(), stored),
        supervisors: supervisors.collect(),
        assignment,
        end: End(Arc::clone(&host)),
    };

    let (keeps_running, dropped) = oneshot::channel();
    R::spawn_call(Box::pin(async {
        select(pin!(tasks.run()), dropped).await;
    }));
    Ok(Shards { host, router, replicas, _keeps_running: Arc::new(keeps_running) })
}

/// Makes the directory of a host the founder of a new cluster. This may block on files.
pub(super) fn init<S: StateMachine, R: Spawn>(
    ShardsBuilder { settings, own }: ShardsBuilder<S, R>,
) -> Result<ShardsBuilder<S, R>, Error> {
    layout::check_unused(&settings.directory)?;
    let factory = Factory::new(&settings, own)?;
    let (assignment, ..) = prepare(&factory)?;
    drop(assignment.init()?);
    Ok(ShardsBuilder { settings, own: factory.own })
}

/// The settings of the shard map's replica, the stored map, and the directory of the host.
type Prepared<R> = (ReplicaBuilder<Assignment, R>, Option<Stored>, Anchor);

/// The blocking part of the start.
fn prepare<S: StateMachine, R: ReplicaRuntime>(factory: &Factory<S, R>) -> Result<Prepared<R>, Error> {
    let layout = &factory.layout;
    router::partition(layout.count)?;
    check_memory(factory.own.memory_bytes, layout.count)?;
    check_ports(layout)?;

    claim_directory(&layout.directory, &assignment_name(&layout.name))?;
    let stored = layout.load()?;
    if stored.is_none() && layout.listed.iter().all(|listed| *listed == layout.address) {
        return Err(Error::setup("shards need three hosts: list them in `cluster`"));
    }

    factory.replica(0).check_markers()?;
    for shard in 0..layout.count {
        // Any shard may move here later, when nobody watches the host start.
        factory.replica(shard).check().map_err(|error| error.context(format!("shard {shard}")))?;

        let directory = layout.shard_directory(shard);
        let failed = |error| {
            Error::setup_from(error).context(format!("cannot delete {}.deleted", directory.display()))
        };
        // A deletion that a crash has interrupted ends at the next start.
        layout::finish_deletion(&directory).map_err(failed)?;
    }

    let assignment = factory.assignment(stored.as_ref())?;
    let anchor = Anchor::create(&layout.assignment_directory()).map_err(Error::setup_from)?;
    Ok((assignment, stored, anchor))
}

fn check_memory(bytes: usize, count: usize) -> Result<(), Error> {
    let needed_bytes = count * MIN_REPLICA_BYTES;
    if bytes < needed_bytes {
        return Err(Error::setup(format!("{count} shards need {} MiB: raise `memory`", needed_bytes >> 20)));
    }
    Ok(())
}

/// Checks that the ports of the host exist, and that no seed node has one of them.
fn check_ports(Layout { address, count, listed, .. }: &Layout) -> Result<(), Error> {
    let (host, port) = layout::split(address);
    let last_port = port + count;
    if port == 0 || last_port > u16::MAX.into() || *address != format!("{host}:{port}") {
        let highest = usize::from(u16::MAX) - count;
        return Err(Error::setup(format!(
            "{address} cannot have {count} shards: use a port from 1 to {highest}"
        )));
    }

    let overlaps = |other: &&String| {
        let (other_host, other_port) = layout::split(other);
        other_host == host && (1..=*count).contains(&other_port.abs_diff(port))
    };
    match listed.iter().find(overlaps) {
        Some(other) => Err(Error::setup(format!(
            "{address} and {other} would share ports, because each shard takes one: choose ports that are \
             more than {count} apart"
        ))),
        None => Ok(()),
    }
}

/// Owns the replicas of a host. Dropping it stops them as a crash would.
struct Tasks<S: StateMachine, R: ReplicaRuntime> {
    controller: Controller<S, R>,
    supervisors: Vec<Supervisor<S, R>>,
    assignment: Replica<Assignment, R>,
    end: End,
}

impl<S: StateMachine, R: Spawn> Tasks<S, R> {
    async fn run(self) {
        let supervisors =
            join_all(self.supervisors.into_iter().map(|supervisor| supervise(supervisor, &self.end.0)));
        let (of_shards, of_controller) = join(supervisors, self.controller.run()).await;

        let mut of_assignment = self.assignment.shutdown().await;
        if let StopReason::Rejected(Rejection::Removed) = self.assignment.node().stopped().await {
            let message = "this host was drained: switch it off, or start it with `rejoin`";
            of_assignment = Err(Error::new(ErrorKind::Stopped, message));
        }
        self.end.0.on_stopped(of_controller.and(of_assignment).and(of_shards.into_iter().collect()));
    }
}

/// Runs a supervisor as a task of its own, which may block while it reads or deletes a large log. Dropping
/// the future drops the task.
async fn supervise<S: StateMachine, R: Spawn>(
    supervisor: Supervisor<S, R>,
    host: &Host,
) -> Result<(), Error> {
    let (mut sender, result) = oneshot::channel();
    R::spawn_call(Box::pin(async move {
        let running = pin!(supervisor.run());
        if let Either::Left((result, _)) = select(running, sender.cancellation()).await {
            drop(sender.send(result));
        }
    }));

    let result = result.await;
    host.begin_stop();
    result.unwrap_or_else(|_| Err(Error::setup("the task of a shard has panicked, or has found no thread")))
}

/// Tells the handles if the runtime drops the tasks.
struct End(Arc<Host>);

impl Drop for End {
    fn drop(&mut self) {
        self.0.on_stopped(Err(StopReason::Killed.into()));
    }
}
