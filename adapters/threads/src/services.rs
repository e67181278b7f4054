//! The engines beside [`Replica`](crate::Replica), with methods that block. Each type wraps the one with its
//! name in [`quorate_node::services`], which describes the methods and their errors.

use std::path::PathBuf;
use std::time::Duration;

use pollster::block_on;
pub use quorate_node::services::{Builder, FleetMember, RegisterValue, SilentNode};
pub use quorate_node::start::NodeKind;
use quorate_node::{Start, services};

use crate::blocking::blocking;
use crate::runtime::Starting;
use crate::wait_on_drop::WaitOnDrop;
use crate::{Error, Threads};

/// Defines the wrapper of the service with this name, and the methods that start and stop each service.
macro_rules! service {
    ($(#[$attribute:meta])* $name:ident $(<$parameter:ident: $bound:ident>)?) => {
        $(#[$attribute])*
        #[derive(Clone, Debug)]
        #[must_use = "dropping the node stops it as in a crash"]
        pub struct $name<$($parameter: $bound)?>(services::$name<$($parameter,)? Threads>);

        impl<$($parameter: $bound)?> $name<$($parameter)?> {
            /// Configures the node that the others reach at `address`, as `host:port`, with its data in
            /// `directory`. End with `start`.
            pub fn at(
                address: impl Into<String>,
                directory: impl Into<PathBuf>,
            ) -> Builder<services::$name<$($parameter,)? Threads>> {
                services::$name::at(address, directory)
            }

            blocking! { 0:
                #[doc = concat!("[Shuts the node down](services::", stringify!($name), "::shutdown).")]
                pub fn shutdown(&self) -> Result<(), Error>;
                /// Waits until the node has stopped and closed its files.
                pub fn stopped(&self) -> Result<(), Error>;
            }
        }

        impl<$($parameter: $bound)?> Start<services::$name<$($parameter,)? Threads>> for Threads {
            type Output = Result<$name<$($parameter)?>, Error>;

            fn start(launch: Starting<services::$name<$($parameter,)? Threads>>) -> Self::Output {
                block_on(launch).map($name)
            }
        }
    };
}

service! {
    /// One node of small linearizable values and their locks, without a leader. See [`services::Registers`].
    Registers<V: RegisterValue>
}

impl<V: RegisterValue> Registers<V> {
    blocking! { 0:
        /// Reads the value of a register. A register that was never changed has the default value.
        pub fn get(&self, register: u16) -> Result<V, Error>;
        /// [Computes the new value](services::Registers::update) from the present one, atomically, and
        /// returns it.
        pub fn update(
            &self,
            register: u16,
            update: impl Fn(&V) -> Option<V> + Send + Sync + 'static,
        ) -> Result<Option<V>, Error>;
        /// Waits without a limit for the [lock of a register](services::Registers::lock).
        pub fn lock(&self, register: u16, ttl: Duration) -> Result<RegisterGuard, Error>
            => RegisterGuard::new;
        /// As [`lock`](Self::lock), but returns `None` after `wait`.
        pub fn lock_within(
            &self,
            register: u16,
            ttl: Duration,
            wait: Duration,
        ) -> Result<Option<RegisterGuard>, Error> => |guard| guard.map(RegisterGuard::new);
    }
}

/// The held lock of a register. The node renews the lease. Dropping the guard releases the lock, and waits
/// until a majority has stored the release, or the request has timed out.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct RegisterGuard(WaitOnDrop<services::RegisterGuard>);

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

    blocking! { 0:
        /// Waits until the lease has expired or the node has stopped, and returns the reason.
        #[must_use]
        pub fn lost(&self) -> Error;
    }

    /// Releases the lock, and waits until a majority has stored the release.
    pub fn release(self) -> Result<(), Error> {
        block_on(self.0.into_inner().release())
    }

    fn new(guard: services::RegisterGuard) -> Self {
        Self(WaitOnDrop::new(guard, |guard| drop(block_on(guard.release()))))
    }
}

service! {
    /// One of the nodes that take turns with a resource, without a server. See [`services::Mutex`].
    Mutex
}

impl Mutex {
    blocking! { 0:
        /// Waits without a limit for the resource.
        pub fn lock(&self) -> Result<MutexGuard, Error> => MutexGuard::new;
        /// As [`lock`](Self::lock), but returns `None` after `wait`.
        pub fn lock_within(&self, wait: Duration) -> Result<Option<MutexGuard>, Error>
            => |guard| guard.map(MutexGuard::new);
        /// The nodes that have not agreed to this node's last request for the resource.
        pub fn silent_nodes(&self) -> Result<Vec<SilentNode>, Error>;
        /// Lets this node [continue without the agreement](services::Mutex::declare_gone) of the `silent`
        /// node. **Make certain that the silent node has stopped.**
        pub fn declare_gone(&self, silent: &SilentNode) -> Result<(), Error>;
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

service! {
    /// One member of a fleet, which tracks the other running members. See [`services::Fleet`].
    Fleet
}

impl Fleet {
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

    blocking! { 0:
        /// Waits until this node [knows another member](services::Fleet::joined), unless it has no contacts.
        pub fn joined(&self) -> Result<(), Error>;
    }
}

/// The changes of a [`Fleet`]. A slow reader gets only the latest state of each member.
#[derive(Debug)]
pub struct FleetChanges(services::FleetChanges<Threads>);

impl FleetChanges {
    blocking! { 0:
        /// Waits for the next change. Fails once the node has stopped.
        pub fn next(&self) -> Result<FleetMember, Error>;
    }
}

service! {
    /// One node of a counter that needs no agreement. See [`services::SharedCounter`].
    SharedCounter
}

impl SharedCounter {
    blocking! { 0:
        /// Adds an amount, which may be negative, and waits until that is durable on this node.
        pub fn add(&self, amount: i32) -> Result<(), Error>;
        /// The sum of all changes that have reached this node.
        pub fn value(&self) -> Result<i64, Error>;
    }
}

service! {
    /// One of the nodes that share a quota. Each node spends its own part without asking the others. See
    /// [`services::Quota`].
    Quota
}

impl Quota {
    blocking! { 0:
        /// Adds `amount` to the quota. The amount goes to this node's part.
        pub fn add(&self, amount: u32) -> Result<(), Error>;
        /// Spends from the part of this node. Returns false, and spends nothing, if that part is too small.
        pub fn spend(&self, amount: u32) -> Result<bool, Error>;
        /// Moves `amount` from this node's part of the quota to the node at the address `to`. Returns false
        /// if this node's part is too small.
        pub fn transfer(&self, to: &str, amount: u32) -> Result<bool, Error>;
        /// [Takes over](services::Quota::reclaim) the parts of the quota that belonged to lost data
        /// directories of this node.
        pub fn reclaim(&self) -> Result<bool, Error>;
        /// The amount that this node can spend without a transfer.
        pub fn available(&self) -> Result<u64, Error>;
        /// The sum of the unspent parts of all nodes, according to the changes that have reached this node.
        pub fn remaining(&self) -> Result<u64, Error>;
    }
}
