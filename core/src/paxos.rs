//! Paxos: a majority of nodes chooses a value, without a leader.
//!
//! - [`synod`]: the rules of acceptors and proposers, without messages, time or storage.
//! - [`register`]: many small values, each replaced as a whole, as a [`Machine`](crate::Machine).
//! - [`lock`]: a lock with fencing tokens as a plain value.
//!
//! Multi-Paxos and Paxos Commit are in [`textbook`](crate::textbook).

pub mod lock;
pub mod register;
pub mod synod;

pub use register::Registers;

use core::fmt::Debug;
use serde::{Serialize, de::DeserializeOwned};

/// A change of a value: a function without side effects, as in CASPaxos (D. Rystsov, 2018).
///
/// A change may be evaluated several times, on different values, but takes effect at most once.
///
/// ```
/// use quorate::paxos::Change;
///
/// #[derive(Debug)]
/// struct Withdraw(u32);
///
/// impl Change for Withdraw {
///     type Value = u32;
///     fn apply(&self, balance: &u32) -> Option<u32> {
///         balance.checked_sub(self.0)
///     }
/// }
/// assert_eq!(Withdraw(30).apply(&100), Some(70));
/// ```
pub trait Change: Debug + 'static {
    /// Overrides false alarms of a `Driver` about a changed [`Value`](Self::Value). See [that of a
    /// `State`](crate::State::ACCEPTED_CHANGES).
    const ACCEPTED_CHANGES: &'static [&'static str] = &[];

    /// The type of the value. Before the first change, the value is the default.
    type Value: Clone + Default + Debug + Serialize + DeserializeOwned + 'static;

    /// Returns the new value, or `None` if the current value does not allow the change.
    fn apply(&self, value: &Self::Value) -> Option<Self::Value>;
}

/// Common changes of a value.
#[derive(Clone, Copy, Debug)]
pub enum Update<V> {
    /// Replaces the value.
    Set(V),
    /// Replaces the value if it is the expected one.
    CompareAndSet {
        /// The expected value.
        expected: V,
        /// The new value.
        new: V,
    },
    /// Computes the new value from the current one. The function returns `None` to reject the change.
    With(fn(&V) -> Option<V>),
}

impl<V: Clone + Default + PartialEq + Debug + Serialize + DeserializeOwned + 'static> Change for Update<V> {
    type Value = V;

    fn apply(&self, value: &V) -> Option<V> {
        match self {
            Self::Set(new) => Some(new.clone()),
            Self::CompareAndSet { expected, new } => (value == expected).then(|| new.clone()),
            Self::With(update) => update(value),
        }
    }
}
