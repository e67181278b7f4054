//! Requests of the application, and their outcomes.

/// A request of the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request<C> {
    /// Reads a register.
    Get {
        /// Number of the register, from 0.
        register: u16,
    },
    /// Changes a register.
    Change {
        /// Number of the register, from 0.
        register: u16,
        /// The change, which may run several times, and takes effect at most once.
        change: C,
    },
}

/// Identifies an accepted request of one run of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(super) u64);

/// A refused request, unchanged, and the reason.
pub type Refusal<C> = crate::Refusal<Request<C>, Reason>;

/// The reason for a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// Too many requests are active on this node. Retry when one of them has finished.
    Busy,
    /// The number of the register is out of range.
    UnknownRegister {
        /// Number of registers.
        count: usize,
    },
}

/// Reports that a request has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event<V> {
    /// The ticket that `request` returned.
    pub ticket: Ticket,
    /// Reported once for each accepted request.
    pub outcome: Outcome<V>,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome<V> {
    /// The change took effect once. The variant carries the value directly after the change.
    Applied(V),
    /// The current value: the reply to a read, or to a change that this value does not allow.
    Current(V),
    /// No majority answered in time. The request has had no effect, and will have none.
    TimedOut,
    /// No majority confirmed the change in time. It may still take effect, at most once.
    Unknown,
    /// The new value could not have been read back from a message or a record. The change has had no effect.
    Refused(crate::codec::EncodingError),
}
