//! Collections with a fixed capacity: inline, or on the heap.
//!
//! [`Fixed`] stores items inline and needs no allocator. [`Heap`] (feature `alloc`) allocates as it fills.
//! Both have the same limits, and a machine behaves identically with either.

use crate::NodeId;
use core::fmt::Debug;
use core::ops::{Deref, DerefMut};

/// A family of bounded collections, with the limits of a machine as constants.
///
/// Machines take a `Space` as a type parameter, so their limits are known at compile time.
pub trait Space: Copy + Debug + 'static {
    /// Maximum number of nodes in a cluster, this one included. At most 64, or 32 on a 32-bit chip. A cluster
    /// that adds members needs one more.
    const PEERS: usize;
    /// Maximum number of log entries in memory.
    const WINDOW: usize;
    /// Maximum number of snapshot bytes in a message.
    const CHUNK: usize;
    /// Maximum number of pending requests of each kind. One of them is reserved for the node itself, so at
    /// least 2 with [`parts::FORWARDING`].
    const REQUESTS: usize;
    /// True if the members of a cluster can change. Without it, a chip has no code for that.
    const MEMBERSHIP_CHANGES: bool;
    /// See [`parts::READS`].
    const READS: bool = true;
    /// See [`parts::FORWARDING`].
    const FORWARDING: bool = true;
    /// See [`parts::LEADERSHIP_TRANSFER`].
    const LEADERSHIP_TRANSFER: bool = true;
    /// See [`parts::ADAPTIVE_TIMING`].
    const ADAPTIVE_TIMING: bool = true;
    /// See [`parts::COMMIT_NOTICES`].
    const COMMIT_NOTICES: bool = true;
    /// See [`parts::ENCODING_CHECKS`].
    const ENCODING_CHECKS: bool = true;
    /// See [`parts::UPGRADES`].
    const UPGRADES: bool = false;
    /// See [`parts::PACING`].
    const PACING: bool = false;
    /// The width of the IDs of nodes, of terms and of indexes, from 8 to 64. Raft refuses settings, records
    /// and messages with greater numbers, and [stops](crate::Raft::is_exhausted) before its own overflow.
    ///
    /// A firmware whose spaces have at most 32 bits can be built with `--cfg quorate_narrow`. [`NodeId`],
    /// [`Term`](crate::Term) and [`Index`](crate::Index) then take half the memory and less code. Behaviour
    /// and formats stay the same, and a wider space does not compile. The IDs of all other machines then have
    /// to be below 2³² − 1 as well.
    const NUMBER_BITS: u32 = 64;
    /// True if the collections are on the heap. It affects default settings, and a few settings have no
    /// effect without it.
    const IS_ON_HEAP: bool = false;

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
    /// State that takes neither memory nor code on a chip.
    type HeapOnly<T: Debug + Default>: HeapOnly<T>;
}

/// The optional parts of [`Raft`](crate::Raft) and [`Replicated`](crate::Replicated), for the parameter
/// `PARTS` of [`Fixed`]. Combine them with `|`. A chip has no code for the others.
///
/// All nodes of a cluster need the same parts: a node drops the messages of one that it lacks. `FORWARDING`
/// and `UPGRADES` also decide what the store means, so they stay the same for the life of the cluster.
///
/// ```
/// use quorate::space::{Fixed, Space, parts};
///
/// type Small = Fixed<3, 16, 64, 4, false, { parts::READS | parts::ENCODING_CHECKS }>;
/// assert!(Small::READS && !Small::FORWARDING);
/// ```
pub mod parts {
    /// Elections, the log, snapshots and the sessions of clients alone.
    pub const NONE: u8 = 0;
    /// Reads and queries (thesis 6.4). Without this part they are refused, and a client reads with a command.
    pub const READS: u8 = 1;
    /// Any node accepts commands, and has a session of its own. Without this part, a node queues none, and
    /// the leader takes [calls](crate::replicated::Call).
    pub const FORWARDING: u8 = 1 << 1;
    /// Leadership transfer (thesis 3.10). Membership changes include it, to remove a leader.
    pub const LEADERSHIP_TRANSFER: u8 = 1 << 2;
    /// Timeouts follow the network and the disk, and a leader steps down if its disk hangs. Without this
    /// part, [`election_timeout`](crate::raft::Config::election_timeout) grows only on a node whose election
    /// is slow or fails, and has to cover the longest gap between two heartbeats.
    pub const ADAPTIVE_TIMING: u8 = 1 << 3;
    /// Messages and records that carry only a commit index. Without this part, the index is
    /// [piggybacked](crate::raft::CommitPropagation::Piggybacked), and
    /// [not saved](crate::raft::Config::saves_idle_commit) while the log is idle.
    pub const COMMIT_NOTICES: u8 = 1 << 4;
    /// A node decodes each command and each snapshot before it stores them. Without this part, a type that
    /// does not [decode again](crate::codec::round_trip) makes the store unreadable: test the application on
    /// a host.
    pub const ENCODING_CHECKS: u8 = 1 << 5;
    /// The log and the snapshots hold the version of the application, which
    /// [`upgrade`](crate::Replicated::upgrade) raises. On the heap, a `Replica` does that.
    pub const UPGRADES: u8 = 1 << 6;
    /// For a short log on a slow, lossy channel. With each heartbeat, a leader repeats what is not
    /// acknowledged. It slows commands while a follower receives a snapshot, so that the log lasts until the
    /// transfer ends. The heap has [a log on the disk](crate::replicated::Settings::log_bytes) for that.
    pub const PACING: u8 = 1 << 7;
    /// The parts of the heap, and the default.
    pub const STANDARD: u8 = !(UPGRADES | PACING);
}

/// A value that exists only [on the heap](Space::IS_ON_HEAP).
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

    /// Inserts an item before the one at `at`, or at the end of a shorter list.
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
        let _ = items.into_iter().try_for_each(|item| list.push(item));
        list
    }
}

/// Removes the items for which `keep` returns false, in a single pass that preserves the order.
pub fn retain<T>(list: &mut impl List<T>, mut keep: impl FnMut(&mut T) -> bool) {
    let mut kept_count = 0;
    for at in 0..list.len() {
        if list.get_mut(at).is_some_and(&mut keep) {
            if let Some((front, back)) = list.split_at_mut_checked(at)
                && let (Some(hole), Some(item)) = (front.get_mut(kept_count), back.first_mut())
            {
                core::mem::swap(hole, item);
            }
            kept_count += 1;
        }
    }
    for at in (kept_count..list.len()).rev() {
        let _ = list.remove(at);
    }
}

/// A queue with a fixed capacity and access by position.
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

    /// The items from `from` to before `to` in two slices. Positions beyond the end are ignored.
    fn range(&self, from: usize, to: usize) -> (&[T], &[T]) {
        if from >= to {
            return (&[], &[]);
        }
        let (a, b) = self.as_slices();
        if let Some(part) = a.get(from..to) {
            return (part, &[]);
        }
        let split = |at: usize| (at.min(a.len()), at.saturating_sub(a.len()).min(b.len()));
        let ((a0, b0), (a1, b1)) = (split(from), split(to));
        (a.get(a0..a1).unwrap_or_default(), b.get(b0..b1).unwrap_or_default())
    }

    /// Number of items from `from` to before `to` that precede the first one for which `predicate` is false.
    /// The items must be partitioned by `predicate`, as for [`slice::partition_point`].
    fn partition_point(&self, from: usize, to: usize, predicate: &dyn Fn(&T) -> bool) -> usize {
        let (front, back) = self.range(from, to);
        let count = front.partition_point(predicate);
        if count < front.len() { count } else { count + back.partition_point(predicate) }
    }
}

/// Collections that store their items inline, without an allocator.
///
/// | parameter | limits | in [`Space`] |
/// |---|---|---|
/// | `MAX_NODES` | the nodes of a cluster, and one more if it can grow | `PEERS` |
/// | `LOG_ENTRIES` | the entries since the last snapshot | `WINDOW` |
/// | `CHUNK_BYTES` | the part of a snapshot in one message | `CHUNK` |
/// | `MAX_REQUESTS` | the requests in flight on one node | `REQUESTS` |
/// | `MEMBERSHIP_CHANGES` | whether nodes can be added and removed | `MEMBERSHIP_CHANGES` |
/// | `PARTS` | the other optional [`parts`] | a constant for each |
/// | `NUMBER_BITS` | IDs, terms and indexes | `NUMBER_BITS` |
///
/// ```
/// use quorate::{Raft, Space, space::Fixed};
///
/// type Small = Fixed<4, 64>;
/// assert_eq!(Small::WINDOW, 64);
/// assert!(core::mem::size_of::<Raft<u32, Small>>() < 5 * 1024);
/// ```
#[derive(Clone, Copy, Debug)]
pub enum Fixed<
    const MAX_NODES: usize = 3,
    const LOG_ENTRIES: usize = 16,
    const CHUNK_BYTES: usize = 64,
    const MAX_REQUESTS: usize = LOG_ENTRIES,
    const MEMBERSHIP_CHANGES: bool = false,
    const PARTS: u8 = { parts::STANDARD },
    const NUMBER_BITS: u32 = 64,
> {}

impl<
    const MAX_NODES: usize,
    const LOG_ENTRIES: usize,
    const CHUNK_BYTES: usize,
    const MAX_REQUESTS: usize,
    const MEMBERSHIP_CHANGES: bool,
    const PARTS: u8,
    const NUMBER_BITS: u32,
> Space for Fixed<MAX_NODES, LOG_ENTRIES, CHUNK_BYTES, MAX_REQUESTS, MEMBERSHIP_CHANGES, PARTS, NUMBER_BITS>
{
    const PEERS: usize = MAX_NODES;
    const WINDOW: usize = LOG_ENTRIES;
    const CHUNK: usize = CHUNK_BYTES;
    const REQUESTS: usize = MAX_REQUESTS;
    const MEMBERSHIP_CHANGES: bool = MEMBERSHIP_CHANGES;
    const READS: bool = PARTS & parts::READS != 0;
    const FORWARDING: bool = PARTS & parts::FORWARDING != 0;
    const LEADERSHIP_TRANSFER: bool = PARTS & parts::LEADERSHIP_TRANSFER != 0 || MEMBERSHIP_CHANGES;
    const ADAPTIVE_TIMING: bool = PARTS & parts::ADAPTIVE_TIMING != 0;
    const COMMIT_NOTICES: bool = PARTS & parts::COMMIT_NOTICES != 0;
    const ENCODING_CHECKS: bool = PARTS & parts::ENCODING_CHECKS != 0;
    const UPGRADES: bool = PARTS & parts::UPGRADES != 0;
    const PACING: bool = PARTS & parts::PACING != 0;
    const NUMBER_BITS: u32 = NUMBER_BITS;
    type PeerList<T: Debug> = heapless::Vec<T, MAX_NODES>;
    type Window<T: Debug> = heapless::Deque<T, LOG_ENTRIES>;
    type Requests<T: Debug> = heapless::Deque<T, MAX_REQUESTS>;
    type RequestSlots<T: Debug> = heapless::Vec<T, MAX_REQUESTS>;
    type NodeIds = heapless::Vec<NodeId, MAX_NODES>;
    type Chunk = heapless::Vec<u8, CHUNK_BYTES>;
    type Items<T: Debug, const N: usize> = heapless::Vec<T, N>;
    type Queue<T: Debug, const N: usize> = heapless::Deque<T, N>;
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
        self.iter_mut().skip(at).for_each(|place| core::mem::swap(place, &mut item));
        self.push(item)
    }

    fn remove(&mut self, at: usize) -> Option<T> {
        let mut item = if at < self.len() { self.pop()? } else { return None };
        self.iter_mut().skip(at).rev().for_each(|place| core::mem::swap(place, &mut item));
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
    use super::{Debug, Deref, DerefMut, List, NodeId, Space, Window};
    use alloc::collections::VecDeque;
    use alloc::vec::Vec;

    /// Collections that allocate as they fill, with the same parameters and limits as
    /// [`Fixed`](super::Fixed). The members of a cluster can change by default.
    ///
    /// Unused places cost nothing, so the defaults leave room: a plain `Heap` allows 15 members.
    #[derive(Clone, Copy, Debug)]
    pub enum Heap<
        const MAX_NODES: usize = 16,
        const LOG_ENTRIES: usize = 65_536,
        const CHUNK_BYTES: usize = 65_536,
        const MAX_REQUESTS: usize = LOG_ENTRIES,
        const MEMBERSHIP_CHANGES: bool = true,
    > {}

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
        type PeerList<T: Debug> = BoundedVec<T, MAX_NODES>;
        type Window<T: Debug> = BoundedDeque<T, LOG_ENTRIES>;
        type Requests<T: Debug> = BoundedDeque<T, MAX_REQUESTS>;
        type RequestSlots<T: Debug> = BoundedVec<T, MAX_REQUESTS>;
        type NodeIds = BoundedVec<NodeId, MAX_NODES>;
        type Chunk = BoundedVec<u8, CHUNK_BYTES>;
        type Items<T: Debug, const N: usize> = BoundedVec<T, N>;
        type Queue<T: Debug, const N: usize> = BoundedDeque<T, N>;
        type HeapOnly<T: Debug + Default> = [T; 1];
    }

    /// A vector of at most `N` items.
    #[derive(Clone, Debug, serde::Serialize)]
    #[serde(transparent)]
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
            (at < self.0.len()).then(|| self.0.remove(at))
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
    }
}
