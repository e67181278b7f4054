//! Where a lock table keeps its rows.

use crate::Space;
use crate::base::rows::{Row, Rows};
use crate::space::List;
use core::fmt::Debug;

/// The storage of a [`LockTable`](super::LockTable): any [`Space`], or the default for hosts.
pub trait TableSpace: Debug + 'static {
    /// The limit that replaces those of the table's type from version 2 on.
    #[doc(hidden)]
    const RAISED_LIMIT: Option<usize>;

    /// The rows of one kind, if the table's type has the limit `N`.
    #[doc(hidden)]
    type Rows<T: Row, const N: usize>: Rows<T>;

    /// The notifications about those rows.
    #[doc(hidden)]
    type Items<T: Debug, const N: usize>: List<T>;
}

impl<S: Space> TableSpace for S {
    const RAISED_LIMIT: Option<usize> = None;

    type Rows<T: Row, const N: usize> = <S as Space>::Rows<T, N>;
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

    type Rows<T: Row, const N: usize> = crate::base::rows::Tree<T, { Self::LIMIT }>;
    type Items<T: Debug, const N: usize> = crate::space::BoundedVec<T, { Self::LIMIT }>;
}
