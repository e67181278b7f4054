//! Where a lock table keeps its rows.

use super::Capacity;
use crate::Space;
use crate::base::rows::{Row, Rows};
use crate::space::List;
use core::convert::Infallible;
use core::fmt::Debug;

/// The storage of a [`LockTable`](super::LockTable): any [`Space`], or one of the two for hosts.
pub trait TableSpace: Debug + 'static {
    /// The limit that replaces those of the table's type from version 2 on.
    #[doc(hidden)]
    const RAISED_LIMIT: Option<usize>;

    /// The capacity that an entry has set. Uninhabited if no entry can, so that firmware has no code for it.
    #[doc(hidden)]
    type Adjusted: Adjusted;

    /// The rows of one kind, if the table's type has the limit `N`.
    #[doc(hidden)]
    type Rows<T: Row + Clone, const N: usize>: Rows<T>;

    /// The notifications about those rows.
    #[doc(hidden)]
    type Items<T: Debug, const N: usize>: List<T>;
}

/// A [`Capacity`], or a type without values.
pub trait Adjusted: Copy + Debug {
    const IS_POSSIBLE: bool;

    fn new(capacity: Capacity) -> Option<Self>;
    fn get(self) -> Capacity;
}

impl Adjusted for Capacity {
    const IS_POSSIBLE: bool = true;

    fn new(capacity: Capacity) -> Option<Self> {
        Some(capacity)
    }

    fn get(self) -> Capacity {
        self
    }
}

impl Adjusted for Infallible {
    const IS_POSSIBLE: bool = false;

    fn new(_: Capacity) -> Option<Self> {
        None
    }

    fn get(self) -> Capacity {
        match self {}
    }
}

impl<S: Space> TableSpace for S {
    const RAISED_LIMIT: Option<usize> = None;

    type Adjusted = Infallible;
    type Rows<T: Row + Clone, const N: usize> = <S as Space>::Rows<T, N>;
    type Items<T: Debug, const N: usize> = <S as Space>::Items<T, N>;
}

/// The storage of the default [`LockTable`](super::LockTable): up to 4,096 sessions, locks and waiters on the
/// heap.
///
/// These are the limits of version 2, at which a new cluster starts. Version 1 has 16 of each, and a replay
/// has to refuse what that version has refused. So a cluster of the first release keeps its limits until you
/// [upgrade](crate::Replicated::upgrade) it to version 2.
///
/// Within [`WithLocks`](super::WithLocks), the table has these limits from the start. An application of your
/// own that calls [`apply`](crate::Application::apply) always gets those of version 1, so name its table, as
/// in `LockTable<Heap, 4_096, 4_096, 4_096>`.
#[cfg(feature = "alloc")]
#[derive(Clone, Copy, Debug)]
pub enum HostSpace {}

#[cfg(feature = "alloc")]
impl HostSpace {
    const LIMIT: usize = 4_096;
}

#[cfg(feature = "alloc")]
impl TableSpace for HostSpace {
    const RAISED_LIMIT: Option<usize> = Some(Self::LIMIT);

    type Adjusted = Infallible;
    type Rows<T: Row + Clone, const N: usize> = crate::base::rows::Tree<T, { Self::LIMIT }>;
    type Items<T: Debug, const N: usize> = crate::space::BoundedVec<T, { Self::LIMIT }>;
}

/// The storage of a [`LockTable`](super::LockTable) whose limits are part of its replicated state. The limits
/// of the table's type apply until the first call of [`set_capacity`](super::LockTable::set_capacity).
///
/// From then on, the table bounds the work of one entry. A session with more than 2,048 locks and waits ends
/// in steps of that size, 20 ms apart, and sessions that expire together take turns. Such a session cannot be
/// renewed after its first step, and its end is notified with the last.
///
/// ```
/// use quorate::lock_service::{Adjustable, Capacity, LockTable};
///
/// let mut table = LockTable::<Adjustable>::default();
/// assert_eq!(table.capacity().locks, 16);
/// table.set_capacity(Capacity::DEFAULT);
/// assert_eq!(table.capacity().locks, 100_000);
/// ```
#[cfg(feature = "alloc")]
#[derive(Clone, Copy, Debug)]
pub enum Adjustable {}

#[cfg(feature = "alloc")]
impl TableSpace for Adjustable {
    const RAISED_LIMIT: Option<usize> = None;

    type Adjusted = Capacity;
    type Rows<T: Row + Clone, const N: usize> =
        crate::base::rows::Tree<T, { usize::MAX }, crate::base::rows::SharedSlots<T>>;
    type Items<T: Debug, const N: usize> = crate::space::BoundedVec<T, { usize::MAX }>;
}
