//! Counts of the faults and rare paths that a run reached.

use std::fmt;

/// Declares an enum of rare paths, each with its name in reports. A [`Coverage`] counts them.
///
/// ```
/// quorate_sim::paths! {
///     /// What my machine should run into now and then.
///     pub enum Path {
///         /// A value was overtaken.
///         Overtaken = "a value was overtaken",
///     }
/// }
///
/// let mut coverage = quorate_sim::Coverage::of(Path::NAMES);
/// assert_eq!(coverage.unreached().count(), 1);
/// coverage.hit(Path::Overtaken as usize);
/// assert_eq!(coverage.unreached().count(), 0);
/// ```
#[macro_export]
macro_rules! paths {
    (
        $(#[$doc:meta])*
        $vis:vis enum $name:ident { $($(#[$path_doc:meta])* $path:ident = $text:literal,)* }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        $vis enum $name { $($(#[$path_doc])* $path,)* }

        impl $name {
            /// The names, in the order of declaration.
            $vis const NAMES: &'static [&'static str] = &[$($text,)*];
        }
    };
}

/// Counts for a list of paths.
#[derive(Clone, PartialEq, Eq)]
pub struct Coverage {
    names: Vec<&'static str>,
    counts: Vec<u64>,
}

impl Coverage {
    /// Starts with a count of zero for each name.
    #[must_use]
    pub fn of(names: &'static [&'static str]) -> Self {
        Self { names: names.to_vec(), counts: vec![0; names.len()] }
    }

    /// Increments the count of the path at index `at`.
    pub fn hit(&mut self, at: usize) {
        self.counts[at] += 1;
    }

    /// Returns the count of the path at index `at`.
    #[must_use]
    pub fn count(&self, at: usize) -> u64 {
        self.counts[at]
    }

    /// Adds to the count of the path with this name. An unknown path is appended to the list.
    pub fn add(&mut self, name: &'static str, count: u64) {
        if let Some(at) = self.names.iter().position(|known| *known == name) {
            self.counts[at] += count;
        } else {
            self.names.push(name);
            self.counts.push(count);
        }
    }

    /// Adds the counts of another run, which may have other paths.
    pub fn merge(&mut self, other: &Self) {
        for (name, count) in other.iter() {
            self.add(name, count);
        }
    }

    /// The names with their counts, in the order of declaration.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.names.iter().copied().zip(self.counts.iter().copied())
    }

    /// The names with a count of zero.
    pub fn unreached(&self) -> impl Iterator<Item = &'static str> {
        self.iter().filter(|&(_, count)| count == 0).map(|(name, _)| name)
    }
}

impl fmt::Debug for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

paths! {
    /// Faults that the simulator injects.
    #[non_exhaustive]
    pub enum Fault {
        /// A link dropped a frame.
        Dropped = "frame dropped",
        /// A frame arrived twice.
        Duplicated = "frame duplicated",
        /// A duplicate of a frame arrived seconds after it.
        DuplicatedLate = "frame duplicated seconds later",
        /// A frame arrived before an earlier frame of the same link.
        Reordered = "frames reordered",
        /// A link held all frames, then released them at once.
        Clogged = "link clogged and released",
        /// Bits of a frame were flipped.
        BitsFlipped = "bits flipped",
        /// A frame was truncated.
        Truncated = "frame truncated",
        /// Two frames arrived as one.
        Joined = "frames joined",
        /// The codec rejected a damaged frame.
        DamageRejected = "damaged frame rejected",
        /// The codec rejected a frame of another cluster.
        ForeignRejected = "frame of another cluster rejected",
        /// The codec rejected a frame for another node.
        StrayRejected = "frame for another node rejected",
        /// A bounded queue was full and dropped a frame.
        Overflowed = "queue overflowed",
        /// A partition dropped a frame.
        CutOff = "frame lost in a partition",
        /// The nodes were split into two groups.
        Split = "symmetric partition",
        /// A node could only send, or only receive.
        OneWay = "one-way partition",
        /// Two groups were connected through one node only.
        Bridge = "bridge partition",
        /// A partition started and ended within an election timeout, several times.
        Flapping = "flapping partition",
        /// No group of connected nodes had a majority.
        QuorumLost = "loss of quorum",
        /// A node was cut off, alone or with a minority.
        Minority = "minority cut off",
        /// A frame was lost with all others of its kind or its group.
        KindDropped = "frame lost with all of its kind",
        /// A fault lasted longer than five seconds.
        Outage = "long outage",
        /// A fault hit a node just after a critical moment.
        Aimed = "fault at a critical moment",
        /// A driver called `checkpoint`, `checkpoint_group` or `free_storage`.
        CheckpointRequested = "checkpoint requested",
        /// A node crashed after it created a record and before it wrote it.
        CrashBeforeWrite = "crash before a write",
        /// A node crashed after a write and before the sync.
        CrashBeforeDurable = "crash before a sync",
        /// A node crashed after a sync and before the receipt.
        CrashBeforeReceipt = "crash before a receipt",
        /// A node crashed between two outputs of one poll loop.
        CrashAmongOutputs = "crash between two outputs",
        /// A node crashed.
        Crash = "crash",
        /// Several nodes crashed and restarted repeatedly.
        RestartStorm = "restart storm",
        /// All nodes crashed at once.
        RestartAll = "all nodes restarted",
        /// A crash kept some unsynced records and lost the later ones.
        TornTail = "torn tail",
        /// A crash lost records.
        RecordsLost = "records lost in a crash",
        /// A node was paused, and resumed with its old state.
        Paused = "pause",
        /// A node needed extra time for each input.
        Slowed = "slow node",
        /// A sync took seconds.
        Stalled = "disk stalled",
        /// A sync failed, so the node restarted.
        SyncFailed = "sync failed",
        /// One sync covered several writes.
        SyncBatched = "sync covered several writes",
        /// A second sync started before the first was complete.
        SyncsOverlapped = "syncs overlapped",
        /// A receipt arrived some time after the sync.
        ReceiptDelayed = "receipt delayed",
        /// A machine handled several inputs before the next poll.
        LazyPoll = "several inputs before a poll",
        /// A driver stopped polling while the machine still had outputs.
        PartialDrain = "poll loop stopped early",
        /// A machine was woken before its deadline.
        WokenEarly = "woken early",
        /// A machine was woken after its deadline.
        WokenLate = "woken late",
        /// A clock jumped back.
        ClockJumped = "clock jumped back",
        /// A clock ran too fast or too slow.
        ClockDrifted = "clock drifted",
    }
}
