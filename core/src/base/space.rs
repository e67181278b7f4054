//! Collections with a fixed capacity: inline, or on the heap.
//!
//! [`Fixed`] stores items inline and needs no allocator. [`Heap`] (feature `alloc`) allocates as it fills.
//! Both have the same limits, and a machine behaves identically with either, except for [a few
//! features](Space::IS_ON_HEAP) that need the heap.

use super::rows::{Row, Rows};
use crate::{NodeId, WallTime};
use core::fmt::Debug;
use core::marker::PhantomData;
use core::ops::{Deref, DerefMut};
use serde::{Serialize, de::DeserializeOwned};

/// A family of bounded collections, with the limits of a machine as constants: [`Fixed`] or [`Heap`].
///
/// Machines take a `Space` as a type parameter, so their limits are known at compile time.
pub trait Space: sealed::Sealed + Copy + Debug + 'static {
    /// Maximum number of nodes in a cluster, this one included. At most 64, or 32 on a 32-bit chip. A cluster
    /// that adds members needs one more.
    const PEERS: usize;
    /// Maximum number of log entries in memory.
    const WINDOW: usize;
    /// Maximum number of snapshot bytes in a message.
    const CHUNK: usize;
    /// Maximum number of pending requests of each kind. The [`Standard`] profile reserves one for the node
    /// itself, and so needs at least 2.
    const REQUESTS: usize;
    /// True if the members of a cluster can change. If false, the compiler omits the code for changes.
    const MEMBERSHIP_CHANGES: bool;
    /// True if the collections are on the heap. Some default settings depend on this constant, and a few
    /// settings have an effect only on the heap.
    const IS_ON_HEAP: bool;

    /// The set of optional features.
    type Profile: Profile;

    /// Reads and queries (thesis 6.4). [`Standard`] only.
    const READS: bool = !Self::Profile::IS_COMPACT;
    /// Each node accepts commands, numbers them in a session of its own, and forwards them to the leader.
    /// [`Standard`] only.
    const FORWARDING: bool = !Self::Profile::IS_COMPACT;
    /// Leadership transfer (thesis 3.10). Membership changes need it in each profile, to remove a leader.
    const LEADERSHIP_TRANSFER: bool = !Self::Profile::IS_COMPACT || Self::MEMBERSHIP_CHANGES;
    /// Timeouts follow the network and the disk, and a leader whose disk hangs steps down. [`Standard`] only.
    const ADAPTIVE_TIMING: bool = !Self::Profile::IS_COMPACT;
    /// Messages and records that carry only a commit index. [`Standard`] only.
    const COMMIT_NOTICES: bool = !Self::Profile::IS_COMPACT;
    /// A node decodes each command and each snapshot before it stores them. [`Standard`] only.
    const ENCODING_CHECKS: bool = !Self::Profile::IS_COMPACT;
    /// A leader repeats unacknowledged entries and chunks with each heartbeat. [`Compact`] only.
    const RETRANSMISSIONS: bool = Self::Profile::IS_COMPACT;
    /// The periodic heartbeats [confirm a leader](crate::Replicated::current_at). [`Compact`] only.
    const CONFIRMATIONS: bool = Self::Profile::IS_COMPACT;
    /// A leader that [steps down](crate::Replicated::step_down) removes its uncommitted commands. [`Compact`]
    /// only.
    const WITHDRAWALS: bool = Self::Profile::IS_COMPACT;
    /// The width of node IDs, terms and indexes: 64, or the parameter of [`Compact`].
    const NUMBER_BITS: u32 = Self::Profile::NUMBER_BITS;

    /// One item per node, up to [`PEERS`](Self::PEERS).
    type PeerList<T: Debug>: List<T>;
    /// The entries of a log.
    type Window<T: Debug>: Window<T>;
    /// A queue of pending requests.
    type Requests<T: Debug>: Window<T>;
    /// Pending requests at fixed positions.
    type RequestSlots<T: Debug>: List<T>;
    /// The voters of a cluster.
    type NodeIds: List<NodeId> + Clone;
    /// A chunk of a snapshot.
    type Chunk: List<u8> + Clone;
    /// A list of at most `N` items, for applications.
    type Items<T: Debug, const N: usize>: List<T>;
    /// A queue of at most `N` items, for applications.
    type Queue<T: Debug, const N: usize>: Window<T>;
    /// The rows of a table, at most `N`.
    #[doc(hidden)]
    type Rows<T: Row, const N: usize>: Rows<T>;
    /// The rows of a table that enforces its limit itself: at most `N` inline, and any number on the heap.
    #[doc(hidden)]
    type GrowingRows<T: Row, const N: usize>: Rows<T>;
    /// Holds a `T` on the heap, and nothing in a [`Fixed`] space, where it costs neither memory nor code.
    #[doc(hidden)]
    type HeapOnly<T: Debug + Default>: HeapOnly<T>;
}

/// The optional features of [`Raft`](crate::Raft) and [`Replicated`](crate::Replicated): [`Standard`] or
/// [`Compact`]. The other machines ignore the profile.
///
/// The profile decides the format of messages and records. So all nodes of a cluster have the same profile,
/// for the life of the cluster.
pub trait Profile: sealed::Sealed + Copy + Debug + Eq + 'static {
    /// True for [`Compact`].
    const IS_COMPACT: bool;
    /// The width of node IDs, terms and indexes.
    const NUMBER_BITS: u32;

    /// The time of day as a log entry holds it. It takes no byte in the compact profile.
    type LoggedWallTime: Copy + Debug + Default + Eq + Serialize + DeserializeOwned + 'static;

    /// Holds a `T` in the compact profile. In the other, it costs neither memory nor code.
    type CompactOnly<T: Debug + Default>: Debug + Default + AsRef<[T]> + AsMut<[T]>;

    /// Converts a time of day for the log.
    fn to_logged(time: WallTime) -> Self::LoggedWallTime;

    /// The time of day of a log entry.
    fn from_logged(time: Self::LoggedWallTime) -> WallTime;
}

/// The profile with all features. It is the default, and the profile of the heap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standard {}

impl Profile for Standard {
    const IS_COMPACT: bool = false;
    const NUMBER_BITS: u32 = 64;

    type LoggedWallTime = WallTime;
    type CompactOnly<T: Debug + Default> = [T; 0];

    fn to_logged(time: WallTime) -> WallTime {
        time
    }

    fn from_logged(time: WallTime) -> WallTime {
        time
    }
}

/// The profile for a small chip with a short log, on a slow and lossy channel.
///
/// - A node queues no commands, and refuses queries. The leader accepts calls of clients, and its driver
///   reads the state once that is [current](crate::Replicated::current_at).
/// - Entries have no time of day.
/// - The [`election_timeout`](crate::raft::Config::election_timeout) grows only on a node whose election is
///   slow or fails, so it has to cover the longest gap between two heartbeats.
/// - The commit index is [piggybacked](crate::raft::CommitPropagation::Piggybacked), and
///   [not saved](crate::raft::Config::saves_idle_commit) while the log is idle.
/// - Nothing checks that commands and snapshots [decode again](crate::codec::round_trip). A type that does
///   not decode makes the store unreadable, so test the application on a host.
/// - With each heartbeat, a leader repeats the entries that are not acknowledged.
///
/// Node IDs, terms and indexes have `NUMBER_BITS` bits, from 8 to 64. Raft refuses settings, records and
/// messages with greater numbers, and [stops](crate::Raft::is_exhausted) before its own numbers overflow.
///
/// A firmware whose Raft nodes have at most 32 bits can be built with `--cfg quorate_narrow`. [`NodeId`],
/// [`Term`](crate::Term) and [`Index`](crate::Index) then take half the memory and less code. Behaviour and
/// formats stay the same, and a wider node does not compile. The IDs of all other machines then have to be
/// below 2³² − 1 as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compact<const NUMBER_BITS: u32 = 32> {}

impl<const NUMBER_BITS: u32> Profile for Compact<NUMBER_BITS> {
    const IS_COMPACT: bool = true;
    const NUMBER_BITS: u32 = NUMBER_BITS;

    type LoggedWallTime = ();
    type CompactOnly<T: Debug + Default> = [T; 1];

    fn to_logged(_: WallTime) {}

    fn from_logged((): ()) -> WallTime {
        WallTime::UNIX_EPOCH
    }
}

/// Only the combinations of features in this module are tested, so no other crate may define another one.
mod sealed {
    pub trait Sealed {}

    impl Sealed for super::Standard {}
    impl<const NUMBER_BITS: u32> Sealed for super::Compact<NUMBER_BITS> {}
}

/// A value that exists only [on the heap](Space::IS_ON_HEAP).
#[doc(hidden)]
pub trait HeapOnly<T>: Default + Debug + AsRef<[T]> + AsMut<[T]> {
    /// The value, if it exists.
    fn get(&self) -> Option<&T> {
        self.as_ref().first()
    }

    /// The value to change, if it exists.
    fn get_mut(&mut self) -> Option<&mut T> {
        self.as_mut().first_mut()
    }
}

impl<T: Debug, const N: usize> HeapOnly<T> for [T; N] where Self: Default {}

/// A list with a fixed capacity. Dereferences to a slice.
pub trait List<T>: Default + Debug + Deref<Target = [T]> + DerefMut {
    /// Maximum number of items.
    const CAPACITY: usize;

    /// Appends an item.
    ///
    /// # Errors
    /// Returns the item if the list is full.
    fn push(&mut self, item: T) -> Result<(), T>;

    /// Inserts an item at position `at`. If `at` is beyond the end of the list, the item is appended.
    ///
    /// # Errors
    /// Returns the item if the list is full.
    fn insert(&mut self, at: usize, item: T) -> Result<(), T> {
        let at = at.min(self.len());
        self.push(item)?;
        if let Some(tail) = self.get_mut(at..) {
            tail.rotate_right(1);
        }
        Ok(())
    }

    /// Removes and returns the item at `at`. Later items move forward.
    fn remove(&mut self, at: usize) -> Option<T>;

    /// Removes all items.
    fn clear(&mut self);

    /// Releases unused memory, if the list is on the heap.
    fn shrink_to_fit(&mut self) {}

    /// Creates an empty list with memory for this many items.
    fn with_capacity(_: usize) -> Self {
        Self::default()
    }

    /// Creates a list of the first items, up to the capacity.
    fn from_items(items: impl IntoIterator<Item = T>) -> Self {
        let mut list = Self::default();
        for item in items {
            let is_full = list.push(item).is_err();
            if is_full {
                break;
            }
        }
        list
    }
}

/// Removes the items for which `keep` returns false, in a single pass that preserves the order.
pub fn retain<T>(list: &mut impl List<T>, mut keep: impl FnMut(&mut T) -> bool) {
    let mut kept_count = 0;
    for position in 0..list.len() {
        let is_kept = list.get_mut(position).is_some_and(&mut keep);
        if !is_kept {
            continue;
        }

        // Swaps the retained item with the first rejected one, so that rejected items collect at the end.
        if let Some((front, back)) = list.split_at_mut_checked(position)
            && let Some(hole) = front.get_mut(kept_count)
            && let Some(item) = back.first_mut()
        {
            core::mem::swap(hole, item);
        }
        kept_count += 1;
    }

    for position in (kept_count..list.len()).rev() {
        let _ = list.remove(position);
    }
}

/// A queue with a fixed capacity and access by position.
#[doc(hidden)]
pub trait Window<T>: Default + Debug {
    /// Number of items.
    fn len(&self) -> usize;
    /// Returns true if the queue has no items.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// The item at `at`, counted from the front.
    fn get(&self, at: usize) -> Option<&T>;
    /// The item at `at`, counted from the front.
    fn get_mut(&mut self, at: usize) -> Option<&mut T>;
    /// Appends an item at the back.
    ///
    /// # Errors
    /// Returns the item if the queue is full.
    fn push_back(&mut self, item: T) -> Result<(), T>;
    /// Removes and returns the front item.
    fn pop_front(&mut self) -> Option<T>;
    /// Removes all items except the first `len`.
    fn truncate(&mut self, len: usize);
    /// Releases unused memory, if the queue is on the heap.
    fn shrink_to_fit(&mut self) {}
    /// All items in order, in two slices.
    fn as_slices(&self) -> (&[T], &[T]);

    /// The items at the positions `from..to`, in two slices because the queue may wrap around. Positions
    /// beyond the end are ignored.
    fn range(&self, from: usize, to: usize) -> (&[T], &[T]) {
        range_of(self.as_slices(), from, to)
    }

    /// Counts the leading items in `from..to` that satisfy `predicate`, by binary search. The items must be
    /// partitioned by `predicate`, as for [`slice::partition_point`].
    fn partition_point(&self, from: usize, to: usize, predicate: &dyn Fn(&T) -> bool) -> usize {
        let (front, back) = self.range(from, to);
        let count = front.partition_point(predicate);
        if count < front.len() { count } else { count + back.partition_point(predicate) }
    }
}

/// The items at the positions `from..to` of `front` followed by `back`.
#[inline(always)]
fn range_of<'a, T>((front, back): (&'a [T], &'a [T]), from: usize, to: usize) -> (&'a [T], &'a [T]) {
    let back_from = from.saturating_sub(front.len());
    let back_to = to.saturating_sub(front.len());
    (
        front.get(from..to.min(front.len())).unwrap_or_default(),
        back.get(back_from..back_to.min(back.len())).unwrap_or_default(),
    )
}

/// Declares a [`Fixed`] space by the names of its capacities, in any order.
///
/// | name | limits | default |
/// |---|---|---|
/// | `nodes` | the nodes of a cluster, and one more if it can grow | 3 |
/// | `log_entries` | the entries since the last snapshot | 16 |
/// | `chunk_bytes` | the part of a snapshot in one message | 64 |
/// | `requests` | the requests in flight on one node | `log_entries` |
/// | `membership_changes` | whether nodes can be added and removed | `false` |
/// | `profile` | the other optional features: [`Standard`] or [`Compact`] | `Standard` |
///
/// ```
/// use quorate::space::Compact;
/// use quorate::{Raft, Space, fixed_space};
///
/// type Small = fixed_space! { nodes: 4, log_entries: 64 };
/// assert_eq!((Small::PEERS, Small::WINDOW, Small::REQUESTS), (4, 64, 64));
/// assert!(core::mem::size_of::<Raft<u32, Small>>() < 5 * 1024);
///
/// type Board = fixed_space! { profile: Compact, requests: 1 };
/// assert!(Board::RETRANSMISSIONS && !Board::READS);
/// ```
#[macro_export]
macro_rules! fixed_space {
    // The brackets hold the parameters so far. Each rule takes one name, and replaces its parameter.
    (@ [$n:expr] [$l:expr] [$c:expr] [$r:expr] [$m:expr] [$p:ty]) => {
        $crate::space::Fixed<{ $n }, { $l }, { $c }, { $r }, { $m }, $p>
    };
    (@ $n:tt $l:tt $c:tt [] $m:tt $p:tt) => {
        $crate::fixed_space!(@ $n $l $c $l $m $p)
    };
    (@ $n:tt $l:tt $c:tt $r:tt $m:tt $p:tt nodes: $value:expr $(, $($rest:tt)*)?) => {
        $crate::fixed_space!(@ [$value] $l $c $r $m $p $($($rest)*)?)
    };
    (@ $n:tt $l:tt $c:tt $r:tt $m:tt $p:tt log_entries: $value:expr $(, $($rest:tt)*)?) => {
        $crate::fixed_space!(@ $n [$value] $c $r $m $p $($($rest)*)?)
    };
    (@ $n:tt $l:tt $c:tt $r:tt $m:tt $p:tt chunk_bytes: $value:expr $(, $($rest:tt)*)?) => {
        $crate::fixed_space!(@ $n $l [$value] $r $m $p $($($rest)*)?)
    };
    (@ $n:tt $l:tt $c:tt $r:tt $m:tt $p:tt requests: $value:expr $(, $($rest:tt)*)?) => {
        $crate::fixed_space!(@ $n $l $c [$value] $m $p $($($rest)*)?)
    };
    (@ $n:tt $l:tt $c:tt $r:tt $m:tt $p:tt membership_changes: $value:expr $(, $($rest:tt)*)?) => {
        $crate::fixed_space!(@ $n $l $c $r [$value] $p $($($rest)*)?)
    };
    (@ $n:tt $l:tt $c:tt $r:tt $m:tt $p:tt profile: $value:ty $(, $($rest:tt)*)?) => {
        $crate::fixed_space!(@ $n $l $c $r $m [$value] $($($rest)*)?)
    };
    (@ $($unknown:tt)*) => {
        compile_error! {
            "expected `nodes`, `log_entries`, `chunk_bytes`, `requests`, `membership_changes` or `profile`, \
             and a colon"
        }
    };
    ($($named:tt)*) => {
        $crate::fixed_space!(@ [3] [16] [64] [] [false] [$crate::space::Standard] $($named)*)
    };
}

/// Collections that store their items inline, without an allocator. Declare one with
/// [`fixed_space!`](crate::fixed_space), which names the parameters.
#[derive(Clone, Copy, Debug)]
pub struct Fixed<
    const MAX_NODES: usize = 3,
    const LOG_ENTRIES: usize = 16,
    const CHUNK_BYTES: usize = 64,
    const MAX_REQUESTS: usize = LOG_ENTRIES,
    const MEMBERSHIP_CHANGES: bool = false,
    P: Profile = Standard,
>(PhantomData<P>);

impl<const N: usize, const L: usize, const C: usize, const R: usize, const M: bool, P: Profile> sealed::Sealed
    for Fixed<N, L, C, R, M, P>
{
}

impl<
    const MAX_NODES: usize,
    const LOG_ENTRIES: usize,
    const CHUNK_BYTES: usize,
    const MAX_REQUESTS: usize,
    const MEMBERSHIP_CHANGES: bool,
    P: Profile,
> Space for Fixed<MAX_NODES, LOG_ENTRIES, CHUNK_BYTES, MAX_REQUESTS, MEMBERSHIP_CHANGES, P>
{
    const PEERS: usize = MAX_NODES;
    const WINDOW: usize = LOG_ENTRIES;
    const CHUNK: usize = CHUNK_BYTES;
    const REQUESTS: usize = MAX_REQUESTS;
    const MEMBERSHIP_CHANGES: bool = MEMBERSHIP_CHANGES;
    const IS_ON_HEAP: bool = false;

    type Profile = P;
    type PeerList<T: Debug> = heapless::Vec<T, MAX_NODES>;
    type Window<T: Debug> = heapless::Deque<T, LOG_ENTRIES>;
    type Requests<T: Debug> = heapless::Deque<T, MAX_REQUESTS>;
    type RequestSlots<T: Debug> = heapless::Vec<T, MAX_REQUESTS>;
    type NodeIds = heapless::Vec<NodeId, MAX_NODES>;
    type Chunk = heapless::Vec<u8, CHUNK_BYTES>;
    type Items<T: Debug, const N: usize> = heapless::Vec<T, N>;
    type Queue<T: Debug, const N: usize> = heapless::Deque<T, N>;
    type Rows<T: Row, const N: usize> = heapless::Vec<T, N>;
    type GrowingRows<T: Row, const N: usize> = heapless::Vec<T, N>;
    type HeapOnly<T: Debug + Default> = [T; 0];
}

impl<T: Debug, const N: usize> List<T> for heapless::Vec<T, N> {
    const CAPACITY: usize = N;

    fn push(&mut self, item: T) -> Result<(), T> {
        Self::push(self, item)
    }

    // Lists are small: moving item by item takes less code than moving memory.

    fn insert(&mut self, at: usize, mut item: T) -> Result<(), T> {
        if self.is_full() {
            return Err(item);
        }

        for slot in self.iter_mut().skip(at) {
            core::mem::swap(slot, &mut item);
        }
        self.push(item)
    }

    fn remove(&mut self, at: usize) -> Option<T> {
        if at >= self.len() {
            return None;
        }

        // Shifts the later items forward one by one, from the back. `item` ends as the removed item.
        let mut item = self.pop()?;
        for slot in self.iter_mut().skip(at).rev() {
            core::mem::swap(slot, &mut item);
        }
        Some(item)
    }

    fn clear(&mut self) {
        Self::clear(self);
    }
}

impl<T: Debug, const N: usize> Window<T> for heapless::Deque<T, N> {
    fn len(&self) -> usize {
        self.len()
    }

    fn get(&self, at: usize) -> Option<&T> {
        self.get(at)
    }

    fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        self.get_mut(at)
    }

    fn push_back(&mut self, item: T) -> Result<(), T> {
        self.push_back(item)
    }

    fn pop_front(&mut self) -> Option<T> {
        self.pop_front()
    }

    fn truncate(&mut self, len: usize) {
        self.truncate(len);
    }

    fn as_slices(&self) -> (&[T], &[T]) {
        self.as_slices()
    }
}

/// Encodes a [`List`] as a sequence, with `#[serde(with = "...")]`. A longer sequence is malformed.
pub(crate) mod sequence {
    use super::{Debug, List};
    use core::marker::PhantomData;
    use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};
    use serde::ser::{Serialize, Serializer};

    pub(crate) fn serialize<T: Serialize, L: List<T>, S: Serializer>(
        list: &L,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(list.iter())
    }

    pub(crate) fn deserialize<'de, T, L, D>(deserializer: D) -> Result<L, D::Error>
    where
        T: Deserialize<'de> + Debug,
        L: List<T>,
        D: Deserializer<'de>,
    {
        deserializer.deserialize_seq(ListVisitor(PhantomData))
    }

    struct ListVisitor<T, L>(PhantomData<(T, L)>);

    impl<'de, T: Deserialize<'de> + Debug, L: List<T>> Visitor<'de> for ListVisitor<T, L> {
        type Value = L;

        fn expecting(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
            write!(f, "at most {} items", L::CAPACITY)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<L, A::Error> {
            let mut list = L::default();
            while let Some(item) = items.next_element()? {
                list.push(item).map_err(|_| A::Error::invalid_length(L::CAPACITY + 1, &self))?;
            }
            Ok(list)
        }
    }
}

#[cfg(feature = "alloc")]
pub use self::heap::{BoundedDeque, BoundedVec, Heap};

#[cfg(feature = "alloc")]
mod heap {
    use super::{Debug, Deref, DerefMut, List, NodeId, Space, Standard, Window, range_of, sealed};
    use crate::base::rows::{Row, Tree};
    use alloc::collections::VecDeque;
    use alloc::vec::Vec;

    /// Collections that allocate as they fill, with the same parameters and limits as
    /// [`Fixed`](super::Fixed). The members of a cluster can change by default.
    ///
    /// Unused capacity costs nothing, so the defaults are generous: a plain `Heap` allows 15 members.
    #[derive(Clone, Copy, Debug)]
    pub enum Heap<
        const MAX_NODES: usize = 16,
        const LOG_ENTRIES: usize = 65_536,
        const CHUNK_BYTES: usize = 65_536,
        const MAX_REQUESTS: usize = LOG_ENTRIES,
        const MEMBERSHIP_CHANGES: bool = true,
    > {}

    impl<const N: usize, const L: usize, const C: usize, const R: usize, const M: bool> sealed::Sealed
        for Heap<N, L, C, R, M>
    {
    }

    impl<
        const MAX_NODES: usize,
        const LOG_ENTRIES: usize,
        const CHUNK_BYTES: usize,
        const MAX_REQUESTS: usize,
        const MEMBERSHIP_CHANGES: bool,
    > Space for Heap<MAX_NODES, LOG_ENTRIES, CHUNK_BYTES, MAX_REQUESTS, MEMBERSHIP_CHANGES>
    {
        const PEERS: usize = MAX_NODES;
        const WINDOW: usize = LOG_ENTRIES;
        const CHUNK: usize = CHUNK_BYTES;
        const REQUESTS: usize = MAX_REQUESTS;
        const MEMBERSHIP_CHANGES: bool = MEMBERSHIP_CHANGES;
        const IS_ON_HEAP: bool = true;

        type Profile = Standard;
        type PeerList<T: Debug> = BoundedVec<T, MAX_NODES>;
        type Window<T: Debug> = BoundedDeque<T, LOG_ENTRIES>;
        type Requests<T: Debug> = BoundedDeque<T, MAX_REQUESTS>;
        type RequestSlots<T: Debug> = BoundedVec<T, MAX_REQUESTS>;
        type NodeIds = BoundedVec<NodeId, MAX_NODES>;
        type Chunk = BoundedVec<u8, CHUNK_BYTES>;
        type Items<T: Debug, const N: usize> = BoundedVec<T, N>;
        type Queue<T: Debug, const N: usize> = BoundedDeque<T, N>;
        type Rows<T: Row, const N: usize> = Tree<T, N>;
        type GrowingRows<T: Row, const N: usize> = Tree<T, { usize::MAX }>;
        type HeapOnly<T: Debug + Default> = [T; 1];
    }

    /// A vector of at most `N` items.
    #[derive(Clone, Debug, serde::Serialize)]
    #[serde(transparent)]
    #[doc(hidden)]
    pub struct BoundedVec<T, const N: usize>(Vec<T>);

    impl<T, const N: usize> Default for BoundedVec<T, N> {
        fn default() -> Self {
            Self(Vec::new())
        }
    }

    impl<T, const N: usize> Deref for BoundedVec<T, N> {
        type Target = [T];
        fn deref(&self) -> &[T] {
            &self.0
        }
    }

    impl<T, const N: usize> DerefMut for BoundedVec<T, N> {
        fn deref_mut(&mut self) -> &mut [T] {
            &mut self.0
        }
    }

    impl<T: Debug, const N: usize> List<T> for BoundedVec<T, N> {
        const CAPACITY: usize = N;

        fn with_capacity(items: usize) -> Self {
            Self(Vec::with_capacity(items.min(N)))
        }

        fn push(&mut self, item: T) -> Result<(), T> {
            if self.0.len() == N {
                return Err(item);
            }
            self.0.push(item);
            Ok(())
        }

        fn remove(&mut self, at: usize) -> Option<T> {
            if at < self.0.len() { Some(self.0.remove(at)) } else { None }
        }

        fn clear(&mut self) {
            self.0.clear();
        }

        fn shrink_to_fit(&mut self) {
            self.0.shrink_to_fit();
        }
    }

    /// A double-ended queue of at most `N` items.
    #[derive(Clone, Debug)]
    #[doc(hidden)]
    pub struct BoundedDeque<T, const N: usize>(VecDeque<T>);

    impl<T, const N: usize> Default for BoundedDeque<T, N> {
        fn default() -> Self {
            Self(VecDeque::new())
        }
    }

    impl<T: Debug, const N: usize> Window<T> for BoundedDeque<T, N> {
        fn len(&self) -> usize {
            self.0.len()
        }

        fn get(&self, at: usize) -> Option<&T> {
            self.0.get(at)
        }

        fn get_mut(&mut self, at: usize) -> Option<&mut T> {
            self.0.get_mut(at)
        }

        fn push_back(&mut self, item: T) -> Result<(), T> {
            if self.0.len() == N {
                return Err(item);
            }
            self.0.push_back(item);
            Ok(())
        }

        fn pop_front(&mut self) -> Option<T> {
            self.0.pop_front()
        }

        fn shrink_to_fit(&mut self) {
            self.0.shrink_to_fit();
        }

        fn truncate(&mut self, len: usize) {
            self.0.truncate(len);
        }

        fn as_slices(&self) -> (&[T], &[T]) {
            self.0.as_slices()
        }

        /// Most ranges do not wrap around. A chip has no flash for this shortcut.
        fn range(&self, from: usize, to: usize) -> (&[T], &[T]) {
            let slices @ (front, _) = self.0.as_slices();
            match front.get(from..to) {
                Some(items) => (items, &[]),
                None => range_of(slices, from, to),
            }
        }
    }
}
