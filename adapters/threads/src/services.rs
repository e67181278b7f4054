//! The engines beside [`Replica`](crate::Replica), with methods that block. Each type wraps the one with its
//! name in [`quorate_node::services`], which describes the methods and their errors.

use std::path::PathBuf;
use std::time::Duration;

use pollster::block_on;
pub use quorate_node::services::{Builder, FleetMember, RegisterValue, SilentNode};
pub use quorate_node::start::NodeKind;
use quorate_node::{Start, services};

use crate::runtime::Starting;
use crate::wait_on_drop::WaitOnDrop;
use crate::{Error, Threads};

/// One node of small linearizable values and their locks, without a leader. See [`services::Registers`].
#[derive(Clone, Debug)]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Registers<V: RegisterValue>(services::Registers<V, Threads>);

#[allow(clippy::missing_errors_doc, reason = "the type of the driver has them")]
impl<V: RegisterValue> Registers<V> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with `start`.
    pub fn at(
        address: impl Into<String>,
        directory: impl Into<PathBuf>,
    ) -> Builder<services::Registers<V, Threads>> {
        services::Registers::at(address, directory)
    }

    /// Reads the value of a register. A register that was never changed has the default value.
    pub fn get(&self, register: u16) -> Result<V, Error> {
        block_on(self.0.get(register))
    }

    /// [Computes the new value](services::Registers::update) from the present one, atomically, and returns
    /// it.
    pub fn update(
        &self,
        register: u16,
        update: impl Fn(&V) -> Option<V> + Send + Sync + 'static,
    ) -> Result<Option<V>, Error> {
        block_on(self.0.update(register, update))
    }

    /// Waits without a limit for the [lock of a register](services::Registers::lock).
    pub fn lock(&self, register: u16, ttl: Duration) -> Result<RegisterGuard, Error> {
        block_on(self.0.lock(register, ttl)).map(RegisterGuard::new)
    }

    /// As [`lock`](Self::lock), but returns `None` after `wait`.
    pub fn lock_within(
        &self,
        register: u16,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<RegisterGuard>, Error> {
        block_on(self.0.lock_within(register, ttl, wait)).map(|guard| guard.map(RegisterGuard::new))
    }

    /// [Shuts the node down](services::Registers::shutdown).
    pub fn shutdown(&self) -> Result<(), Error> {
        block_on(self.0.shutdown())
    }

    /// Waits until the node has stopped and closed its files.
    pub fn stopped(&self) -> Result<(), Error> {
        block_on(self.0.stopped())
    }
}

impl<V: RegisterValue> Start<services::Registers<V, Threads>> for Threads {
    type Output = Result<Registers<V>, Error>;

    fn start(launch: Starting<services::Registers<V, Threads>>) -> Self::Output {
        block_on(launch).map(Registers)
    }
}

/// The held lock of a register. The node renews the lease. Dropping the guard releases the lock, and waits
/// until a majority has stored the release, or the request has timed out.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct RegisterGuard(WaitOnDrop<services::RegisterGuard>);

#[allow(clippy::missing_errors_doc, reason = "the type of the driver has them")]
impl RegisterGuard {
    /// The fencing token. It is greater than that of all earlier holders.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.0.token()
    }

    /// The remaining time of the lease. No other guard can acquire the lock during this time, even if the
    /// lease is not renewed again.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Waits until the lease has expired or the node has stopped, and returns the reason.
    #[must_use]
    pub fn lost(&self) -> Error {
        block_on(self.0.lost())
    }

    /// Releases the lock, and waits until a majority has stored the release.
    pub fn release(self) -> Result<(), Error> {
        block_on(self.0.into_inner().release())
    }

    fn new(guard: services::RegisterGuard) -> Self {
        Self(WaitOnDrop::new(guard, |guard| drop(block_on(guard.release()))))
    }
}

/// One of the nodes that take turns with a resource, without a server. See [`services::Mutex`].
#[derive(Clone, Debug)]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Mutex(services::Mutex<Threads>);

#[allow(clippy::missing_errors_doc, reason = "the type of the driver has them")]
impl Mutex {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with `start`.
    pub fn at(
        address: impl Into<String>,
        directory: impl Into<PathBuf>,
    ) -> Builder<services::Mutex<Threads>> {
        services::Mutex::at(address, directory)
    }

    /// Waits without a limit for the resource.
    pub fn lock(&self) -> Result<MutexGuard, Error> {
        block_on(self.0.lock()).map(MutexGuard::new)
    }

    /// As [`lock`](Self::lock), but returns `None` after `wait`.
    pub fn lock_within(&self, wait: Duration) -> Result<Option<MutexGuard>, Error> {
        block_on(self.0.lock_within(wait)).map(|guard| guard.map(MutexGuard::new))
    }

    /// The nodes that have not agreed to this node's last request for the resource.
    pub fn silent_nodes(&self) -> Result<Vec<SilentNode>, Error> {
        block_on(self.0.silent_nodes())
    }

    /// Lets this node [continue without the agreement](services::Mutex::declare_gone) of the `silent` node.
    /// **Make certain that the silent node has stopped.**
    pub fn declare_gone(&self, silent: &SilentNode) -> Result<(), Error> {
        block_on(self.0.declare_gone(silent))
    }

    /// [Shuts the node down](services::Mutex::shutdown).
    pub fn shutdown(&self) -> Result<(), Error> {
        block_on(self.0.shutdown())
    }

    /// Waits until the node has stopped and closed its files.
    pub fn stopped(&self) -> Result<(), Error> {
        block_on(self.0.stopped())
    }
}

impl Start<services::Mutex<Threads>> for Threads {
    type Output = Result<Mutex, Error>;

    fn start(launch: Starting<services::Mutex<Threads>>) -> Self::Output {
        block_on(launch).map(Mutex)
    }
}

/// The right to use the resource of a [`Mutex`]. Dropping the guard releases the resource, and waits until
/// this node has sent its agreement to the nodes that wait.
#[derive(Debug)]
#[must_use = "dropping the guard releases the resource"]
pub struct MutexGuard {
    _guard: WaitOnDrop<services::MutexGuard<Threads>>,
}

impl MutexGuard {
    fn new(guard: services::MutexGuard<Threads>) -> Self {
        Self { _guard: WaitOnDrop::new(guard, |guard| block_on(guard.release())) }
    }
}

/// One member of a fleet, which tracks the other running members. See [`services::Fleet`].
#[derive(Clone, Debug)]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Fleet(services::Fleet<Threads>);

#[allow(clippy::missing_errors_doc, reason = "the type of the driver has them")]
impl Fleet {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with `start`.
    pub fn at(
        address: impl Into<String>,
        directory: impl Into<PathBuf>,
    ) -> Builder<services::Fleet<Threads>> {
        services::Fleet::at(address, directory)
    }

    /// The members that are alive or suspected, including this node, sorted by address.
    #[must_use]
    pub fn members(&self) -> Vec<FleetMember> {
        self.0.members()
    }

    /// Returns a stream of changes. The stream first reports each current member, and then each member that
    /// joins, is suspected, recovers or dies.
    #[must_use]
    pub fn changes(&self) -> FleetChanges {
        FleetChanges(self.0.changes())
    }

    /// Waits until this node [knows another member](services::Fleet::joined), unless it has no contacts.
    pub fn joined(&self) -> Result<(), Error> {
        block_on(self.0.joined())
    }

    /// [Shuts the node down](services::Fleet::shutdown).
    pub fn shutdown(&self) -> Result<(), Error> {
        block_on(self.0.shutdown())
    }

    /// Waits until the node has stopped and closed its files.
    pub fn stopped(&self) -> Result<(), Error> {
        block_on(self.0.stopped())
    }
}

impl Start<services::Fleet<Threads>> for Threads {
    type Output = Result<Fleet, Error>;

    fn start(launch: Starting<services::Fleet<Threads>>) -> Self::Output {
        block_on(launch).map(Fleet)
    }
}

/// The changes of a [`Fleet`]. A slow reader gets only the latest state of each member.
#[derive(Debug)]
pub struct FleetChanges(services::FleetChanges<Threads>);

#[allow(clippy::missing_errors_doc, reason = "the type of the driver has them")]
impl FleetChanges {
    /// Waits for the next change. Fails once the node has stopped.
    pub fn next(&self) -> Result<FleetMember, Error> {
        block_on(self.0.next())
    }
}

/// One node of a counter that needs no agreement. See [`services::SharedCounter`].
#[derive(Clone, Debug)]
#[must_use = "dropping the node stops it as in a crash"]
pub struct SharedCounter(services::SharedCounter<Threads>);

#[allow(clippy::missing_errors_doc, reason = "the type of the driver has them")]
impl SharedCounter {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with `start`.
    pub fn at(
        address: impl Into<String>,
        directory: impl Into<PathBuf>,
    ) -> Builder<services::SharedCounter<Threads>> {
        services::SharedCounter::at(address, directory)
    }

    /// Adds an amount, which may be negative, and waits until that is durable on this node.
    pub fn add(&self, amount: i32) -> Result<(), Error> {
        block_on(self.0.add(amount))
    }

    /// The sum of all changes that have reached this node.
    pub fn value(&self) -> Result<i64, Error> {
        block_on(self.0.value())
    }

    /// [Shuts the node down](services::SharedCounter::shutdown).
    pub fn shutdown(&self) -> Result<(), Error> {
        block_on(self.0.shutdown())
    }

    /// Waits until the node has stopped and closed its files.
    pub fn stopped(&self) -> Result<(), Error> {
        block_on(self.0.stopped())
    }
}

impl Start<services::SharedCounter<Threads>> for Threads {
    type Output = Result<SharedCounter, Error>;

    fn start(launch: Starting<services::SharedCounter<Threads>>) -> Self::Output {
        block_on(launch).map(SharedCounter)
    }
}

/// One of the nodes that share a quota. Each node spends its own part without asking the others. See
/// [`services::Quota`].
#[derive(Clone, Debug)]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Quota(services::Quota<Threads>);

#[allow(clippy::missing_errors_doc, reason = "the type of the driver has them")]
impl Quota {
    /// Configures the node that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// End with `start`.
    pub fn at(
        address: impl Into<String>,
        directory: impl Into<PathBuf>,
    ) -> Builder<services::Quota<Threads>> {
        services::Quota::at(address, directory)
    }

    /// Adds `amount` to the quota. The amount goes to this node's part.
    pub fn add(&self, amount: u32) -> Result<(), Error> {
        block_on(self.0.add(amount))
    }

    /// Spends from the part of this node. Returns false, and spends nothing, if that part is too small.
    pub fn spend(&self, amount: u32) -> Result<bool, Error> {
        block_on(self.0.spend(amount))
    }

    /// Moves `amount` from this node's part of the quota to the node at the address `to`. Returns false if
    /// this node's part is too small.
    pub fn transfer(&self, to: &str, amount: u32) -> Result<bool, Error> {
        block_on(self.0.transfer(to, amount))
    }

    /// [Takes over](services::Quota::reclaim) the parts of the quota that belonged to lost data directories
    /// of this node.
    pub fn reclaim(&self) -> Result<bool, Error> {
        block_on(self.0.reclaim())
    }

    /// The amount that this node can spend without a transfer.
    pub fn available(&self) -> Result<u64, Error> {
        block_on(self.0.available())
    }

    /// The sum of the unspent parts of all nodes, according to the changes that have reached this node.
    pub fn remaining(&self) -> Result<u64, Error> {
        block_on(self.0.remaining())
    }

    /// [Shuts the node down](services::Quota::shutdown).
    pub fn shutdown(&self) -> Result<(), Error> {
        block_on(self.0.shutdown())
    }

    /// Waits until the node has stopped and closed its files.
    pub fn stopped(&self) -> Result<(), Error> {
        block_on(self.0.stopped())
    }
}

impl Start<services::Quota<Threads>> for Threads {
    type Output = Result<Quota, Error>;

    fn start(launch: Starting<services::Quota<Threads>>) -> Self::Output {
        block_on(launch).map(Quota)
    }
}
