//! A node as requests see it: its machine, its clocks, and the events that a request can wait for.
//!
//! Requests are tasks that any thread may poll. They put their work for the machine into a [queue](requests),
//! which the driver empties in its next step.

mod admission;
mod cost;
mod events;
mod expiry;
pub(crate) mod health;
mod host;
mod issuer;
pub(crate) mod machine;
mod meter;
pub(crate) mod pubsub;
mod requests;
mod reservations;
mod tenant;
mod unavailable;
mod version;
pub(crate) mod waits;

pub(crate) use admission::REQUEST_TIMEOUT;
pub use host::{Host, Job, RequestKind, Worker};
pub(crate) use meter::Meter;
pub(crate) use reservations::Attempts;
pub(crate) use tenant::{SHARES, Tenant};
pub(crate) use unavailable::DISKS_FULL;
pub use unavailable::Unavailable;
pub use version::Release;

use crate::sync::{Mutex, Timers};
use admission::Admissions;
use events::View;
use futures_channel::oneshot;
use meter::Stopwatch;
use pubsub::Channels;
use quorate::{NodeId, Rng, cluster};
use quorate_kv::Account;
use quorate_node::problem::Problems;
use requests::Requests;
use reservations::{Reservations, ScriptQueues};
use ring::hmac;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Wake, Waker};
use waits::{Topic, Waits};

/// A handle to a running node, valid for as long as the node keeps its ID. Each tenant (a user with limited
/// resources) has a separate handle, which holds that tenant's share of the node's resources. All other users
/// share one handle.
pub(crate) struct Node {
    shared: Arc<Shared>,
    pub(crate) tenant: Option<Tenant>,
    /// The account that is billed for the entries that requests create.
    pub(crate) account: Account,
    admissions: Admissions,
    script_queues: ScriptQueues,
}

impl Deref for Node {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

/// The part of a node that is the same for all users.
pub(crate) struct Shared {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) timers: Timers,
    pub(crate) waits: Waits,
    pub(crate) channels: Arc<Channels>,
    /// A random number that `INFO` shows. Clients compare it to detect that two addresses lead to the same
    /// node.
    pub(crate) run_id: u64,
    pub(crate) view: Mutex<View>,
    /// The list of the node, which outlives this frontend.
    pub(crate) problems: Problems,
    release: Release,
    reservations: Reservations,
    requests: Mutex<Requests>,
    driver: Arc<Driver>,
    secret: hmac::Key,
    /// Seed of [`Node::random_number`]. It is separate from `run_id`, so that clients cannot learn the seed
    /// from `INFO`.
    seed: u64,
    /// Counts the calls of [`Node::random_number`] and [`Node::secret_bytes`].
    numbers: AtomicU64,
}

/// The waker that asks the host to run a step of the node. It passes on repeated wake-ups too, because the
/// runtime postpones the step while their number rises.
struct Driver(Arc<dyn Host>);

impl Wake for Driver {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.wake();
    }
}

impl Node {
    pub(crate) fn new(host: Arc<dyn Host>, secret: &[u8; 32], release: Release, problems: Problems) -> Self {
        let driver = Arc::new(Driver(Arc::clone(&host)));
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        // Derives a number from the secret: the last eight bytes of the label's HMAC.
        let derive_number = |label: &[u8]| {
            hmac::sign(&secret, label).as_ref().iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
        };

        let shared = Shared {
            host,
            timers: Timers::new(Arc::clone(&driver).into()),
            waits: Waits::default(),
            channels: Arc::default(),
            run_id: derive_number(b"run"),
            view: Mutex::default(),
            problems,
            release,
            reservations: Reservations::default(),
            requests: Mutex::default(),
            driver,
            seed: derive_number(b"seed"),
            secret,
            numbers: AtomicU64::new(0),
        };
        Self {
            shared: shared.into(),
            tenant: None,
            account: Account::ADMIN,
            admissions: Admissions::new(),
            script_queues: ScriptQueues::new(),
        }
    }

    /// Returns a handle to the same node that is limited to a tenant's share.
    pub(crate) fn for_tenant(&self, name: &str, account: Account) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            tenant: Some(Tenant::new(name, &self.timers)),
            account,
            admissions: self.admissions.share(),
            script_queues: ScriptQueues::new(),
        }
    }

    pub(crate) fn waker(&self) -> Waker {
        Arc::clone(&self.driver).into()
    }

    /// The cluster as this node sees it.
    pub(crate) fn cluster(&self) -> Arc<cluster::Status> {
        Arc::clone(&self.view.lock().status)
    }

    /// Returns true while writes that add data are refused, because the cluster's disks are almost full.
    /// Reads, deletes and lock renewals continue. They fit into the remaining space, because snapshots keep
    /// truncating the log.
    pub(crate) fn refuses_data(&self) -> bool {
        self.view.lock().status.refuses_data
    }

    /// Returns true if clients may be sent to this node.
    pub(crate) fn can_serve(&self) -> bool {
        let view = self.view.lock();
        view.id().is_ok() && view.status.can_serve()
    }

    pub(crate) fn id(&self) -> Result<NodeId, Unavailable> {
        self.view.lock().id()
    }

    /// Waits until the node has an ID, or has ended.
    pub(crate) async fn joined(&self) -> Result<NodeId, Unavailable> {
        self.wait_for(|view| view.id() != Err(Unavailable::NotMember)).await;
        self.id()
    }

    /// Waits until `condition` holds for this node's view of the cluster.
    pub(crate) async fn wait_for(&self, condition: impl Fn(&View) -> bool) {
        let changes = self.waits.subscribe(Topic::Cluster);
        while !condition(&self.view.lock()) {
            changes.notified().await;
        }
    }

    /// Returns a random number that this node has not returned before. Other nodes are unlikely to return the
    /// same number.
    pub(crate) fn random_number(&self) -> u64 {
        let count = self.numbers.fetch_add(1, Ordering::Relaxed);
        Rng::new(self.seed.wrapping_add(count)).next()
    }

    /// Bytes that nobody can guess (HMAC in counter mode, NIST SP 800-108).
    pub(crate) fn secret_bytes(&self) -> hmac::Tag {
        let count = self.numbers.fetch_add(1, Ordering::Relaxed);
        hmac::sign(&self.secret, &count.to_be_bytes())
    }

    /// Runs slow work as a job on the host. The job continues if the future is dropped. Returns `None` if the
    /// job has panicked.
    pub(crate) async fn run_job<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Worker) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        let stopwatch = self.stopwatch(|tenant| &tenant.jobs);
        self.host.run(Job(Box::new(move |worker| {
            let output = stopwatch.measure(|| work(worker));
            let _ = sender.send(output);
        })));

        result.await.ok()
    }

    /// Returns a stopwatch that charges the tenant's meter that `meter` selects. It measures nothing if this
    /// handle has no tenant.
    fn stopwatch(&self, meter: fn(&Tenant) -> &Meter) -> Stopwatch {
        Stopwatch(self.tenant.as_ref().map(|tenant| (meter(tenant).clone(), Arc::clone(&self.host))))
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({:?})", self.id())
    }
}

#[cfg(test)]
impl Node {
    /// A node without a machine, whose jobs run at once.
    pub(crate) fn for_tests() -> Arc<Self> {
        struct AtOnce;

        impl Host for AtOnce {
            fn wake(&self) {}

            fn run(&self, job: Job) {
                Worker::new(Default::default).run(job);
            }
        }

        Arc::new(Self::new(Arc::new(AtOnce), &[0; 32], Release::THIS, Problems::default()))
    }
}
