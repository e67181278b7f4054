//! The faults that a simulation injects, and their random selection from a seed.

use crate::world::replay::Draw;
use crate::world::rng::SimRng;
use std::time::Duration;

/// A range of durations in microseconds. Samples are uniformly distributed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MicrosRange {
    /// Shortest duration.
    pub min: u64,
    /// Longest duration.
    pub max: u64,
}

impl MicrosRange {
    /// A range from `min` to `max` microseconds, both included.
    #[must_use]
    pub const fn new(min: u64, max: u64) -> Self {
        Self { min, max }
    }

    #[track_caller]
    pub(crate) fn draw(self, rng: &mut SimRng) -> u64 {
        self.min + rng.draw(Draw::Delay, self.max.saturating_sub(self.min) + 1)
    }
}

/// A probability in parts per million.
pub type PartsPerMillion = u32;

/// Faults of a directed link, for each frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkFaults {
    /// Latency of a frame.
    pub latency: MicrosRange,
    /// Frames may overtake earlier frames.
    pub reorder: bool,
    /// Probability that a frame is lost.
    pub drop: PartsPerMillion,
    /// Probability that a frame arrives twice.
    pub duplicate: PartsPerMillion,
    /// Probability that a duplicate of a frame arrives seconds later.
    pub duplicate_late: PartsPerMillion,
    /// Probability that a frame has flipped bits, is truncated, or is joined with a copy of itself.
    pub corrupt: PartsPerMillion,
    /// Probability that a copy of a frame arrives at another node.
    pub misdeliver: PartsPerMillion,
    /// Probability that a frame carries the ID of another cluster.
    pub other_cluster: PartsPerMillion,
    /// Maximum number of frames in flight. The link drops further frames.
    pub max_in_flight: u32,
    /// Bandwidth of the link, if it is limited. A frame waits until earlier ones have left.
    pub bytes_per_second: Option<u64>,
    /// [Urgent](quorate::DurableMachine::is_urgent) messages have a connection of their own. They wait for no
    /// others, and overtake them.
    pub has_urgent_connection: bool,
}

impl NetworkFaults {
    /// No faults: frames arrive once, in order, after one millisecond.
    pub const NONE: Self = Self {
        latency: MicrosRange::new(1_000, 1_000),
        reorder: false,
        drop: 0,
        duplicate: 0,
        duplicate_late: 0,
        corrupt: 0,
        misdeliver: 0,
        other_cluster: 0,
        max_in_flight: 10_000,
        bytes_per_second: None,
        has_urgent_connection: false,
    };
}

/// Faults of the disk of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskFaults {
    /// Duration of a sync.
    pub sync_time: MicrosRange,
    /// Delay between a sync and its receipt.
    pub receipt_delay: MicrosRange,
    /// A sync also covers writes that were issued while it was running.
    pub batched: bool,
    /// A sync can start while another is running.
    pub overlapped: bool,
    /// Probability that a sync fails.
    pub sync_failure: PartsPerMillion,
    /// Probability that the driver abandons a snapshot instead of writing it.
    pub snapshot_failure: PartsPerMillion,
    /// A crash keeps a random prefix of the unsynced writes. Otherwise it loses all of them.
    pub keeps_unsynced_prefix: bool,
    /// Syncs report success, but a crash loses the data. Machines cannot tolerate this, so no seed selects
    /// it. Tests use it to show that the invariants detect lost data.
    pub loses_synced_writes: bool,
}

impl DiskFaults {
    /// No faults: each sync takes 0.2 ms.
    pub const NONE: Self = Self {
        sync_time: MicrosRange::new(200, 200),
        receipt_delay: MicrosRange::new(0, 0),
        batched: false,
        overlapped: false,
        sync_failure: 0,
        snapshot_failure: 0,
        keeps_unsynced_prefix: false,
        loses_synced_writes: false,
    };
}

/// Faults of processes, disks, clocks and links that occur at random times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProcessFault {
    /// A node crashes and restarts. The crash occurs at a persistence point, between two outputs, or
    /// immediately.
    Crash,
    /// Random nodes crash and restart repeatedly.
    RestartStorm,
    /// All nodes crash at once and restart.
    RestartAll,
    /// A node is paused, then resumes with its old state.
    Pause,
    /// A node needs extra time for each input, until it crashes or the same fault hits it again.
    Slow,
    /// A disk completes no sync for a while.
    DiskStall,
    /// Each sync of a disk takes up to a second longer, until the same fault hits that disk again.
    DiskCrawl,
    /// The nodes are split into two groups.
    Partition,
    /// A node cannot send, or cannot receive.
    OneWayPartition,
    /// Two groups are connected through one node only.
    BridgePartition,
    /// A partition starts and ends repeatedly, faster than an election timeout.
    FlappingPartition,
    /// No group of connected nodes has a majority.
    QuorumLoss,
    /// A node is cut off, alone or with a minority. A leader is then deposed, and keeps some followers.
    MinorityPartition,
    /// All messages of one kind, or of one group, are lost for a while.
    SelectiveLoss,
    /// A link holds all frames, then releases them at once.
    LinkClog,
    /// A clock jumps back by up to 500 ms.
    ClockJump,
    /// A disk completes no sync for a while. Meanwhile another node restarts, or loses its link to this one.
    DiskHang,
    /// All disks are slow for a while. The clients are idle afterwards.
    SlowDisks,
    /// The large messages of a node are lost, unless they are urgent. If urgent messages have a connection of
    /// their own, the first loss blocks the other connection.
    LargeFrameLoss,
    /// All frames from and to a node take up to 450 ms longer.
    FarNode,
    /// No call of the application of a replica begins for a while. Like those below, this has no effect on a
    /// machine alone.
    ApplicationHang,
    /// Each call of the application takes up to 30 ms.
    SlowApplication,
    /// A call of the application returns an error.
    ApplicationFailure,
    /// No snapshot is written for a while.
    SnapshotHang,
    /// A process gets no file descriptors for a while, and not always a thread.
    Shortage,
    /// A disk is full for a while.
    FullDisk,
    /// A node is shut down, and started again.
    Shutdown,
    /// A node loses its disk or its state on disk, or its snapshots are damaged.
    DataLoss,
    /// A member is removed, and joins again.
    Removal,
    /// The data directory of a running node is moved away for a while.
    LostDirectory,
}

impl ProcessFault {
    const ALL: [Self; 15] = [
        Self::Crash,
        Self::RestartStorm,
        Self::RestartAll,
        Self::Pause,
        Self::Slow,
        Self::DiskStall,
        Self::Partition,
        Self::OneWayPartition,
        Self::BridgePartition,
        Self::FlappingPartition,
        Self::QuorumLoss,
        Self::MinorityPartition,
        Self::SelectiveLoss,
        Self::LinkClog,
        Self::ClockJump,
    ];

    /// The faults that leave a node half working.
    pub(crate) const GRAY: [Self; 5] =
        [Self::DiskCrawl, Self::DiskHang, Self::SlowDisks, Self::LargeFrameLoss, Self::FarNode];

    /// The faults of jobs, processes and data that need a whole node.
    pub(crate) const OF_A_REPLICA: [Self; 10] = [
        Self::ApplicationHang,
        Self::SlowApplication,
        Self::ApplicationFailure,
        Self::SnapshotHang,
        Self::Shortage,
        Self::FullDisk,
        Self::Shutdown,
        Self::DataLoss,
        Self::Removal,
        Self::LostDirectory,
    ];

    /// The other faults that leave a majority healthy.
    const OF_A_MINORITY: [Self; 6] = [
        Self::Crash,
        Self::Pause,
        Self::OneWayPartition,
        Self::BridgePartition,
        Self::MinorityPartition,
        Self::LinkClog,
    ];

    /// The faults that are aimed at a node.
    pub(crate) const AIMED: [Self; 6] = [
        Self::Crash,
        Self::Pause,
        Self::DiskStall,
        Self::Partition,
        Self::OneWayPartition,
        Self::MinorityPartition,
    ];

    /// The faults that can be an outage.
    pub(crate) const LASTING: [Self; 9] = [
        Self::Crash,
        Self::Pause,
        Self::DiskStall,
        Self::OneWayPartition,
        Self::BridgePartition,
        Self::QuorumLoss,
        Self::MinorityPartition,
        Self::SelectiveLoss,
        Self::LinkClog,
    ];

    pub(crate) const fn is_partition(self) -> bool {
        use ProcessFault::*;
        matches!(
            self,
            Partition
                | OneWayPartition
                | BridgePartition
                | FlappingPartition
                | QuorumLoss
                | MinorityPartition
        )
    }

    /// Continues a sentence about the victim, in traces and reports.
    pub(crate) const fn effect(self) -> &'static str {
        match self {
            Self::Crash => "is about to crash",
            Self::RestartStorm => "and the other nodes begin to crash repeatedly",
            Self::RestartAll => "crashes together with all other nodes",
            Self::Pause => "is paused",
            Self::Slow => "changes its speed",
            Self::DiskStall | Self::DiskHang => "has a disk that stalls",
            Self::DiskCrawl => "has a disk that changes its speed",
            Self::Partition
            | Self::OneWayPartition
            | Self::BridgePartition
            | Self::FlappingPartition
            | Self::QuorumLoss
            | Self::MinorityPartition => "is in a partition",
            Self::SelectiveLoss => "and the others lose one kind of message",
            Self::LinkClog => "has a link that holds its messages back",
            Self::ClockJump => "has a clock that jumps back",
            Self::SlowDisks => "and all other nodes get slow disks",
            Self::LargeFrameLoss => "begins to lose its large messages",
            Self::FarNode => "gets slow links",
            Self::ApplicationHang => "has an application that hangs",
            Self::SlowApplication => "has an application that becomes slow",
            Self::ApplicationFailure => "has an application that is about to fail",
            Self::SnapshotHang => "cannot write snapshots for a while",
            Self::Shortage => "runs out of file descriptors and threads",
            Self::FullDisk => "has a full disk",
            Self::Shutdown => "is shut down",
            Self::DataLoss => "loses stored data",
            Self::Removal => "is removed from the cluster",
            Self::LostDirectory => "loses its data directory for a while",
        }
    }
}

/// All faults of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Faults {
    /// Duration of the phase with faults, without the outage. The liveness phase follows.
    pub duration: Duration,
    /// Duration of one fault that outlasts the timeouts of the machines, or zero. Other faults last for
    /// their `span`.
    pub outage: Duration,
    /// Upper limits for the faults of the links. Each link selects its own probabilities below them.
    pub network: NetworkFaults,
    /// Faults of the disks.
    pub disk: DiskFaults,
    /// The kinds of process faults that occur.
    pub processes: Vec<ProcessFault>,
    /// Names of actions that the workload's operator takes, besides those that the seed draws.
    pub actions: Vec<&'static str>,
    /// Time between two process faults.
    pub interval: MicrosRange,
    /// Duration of a process fault. Without it, a fault lasts up to four seconds.
    pub span: Option<MicrosRange>,
    /// Probability that a fault hits a node just after it has restarted, or has passed
    /// [a critical moment](crate::Workload::take_critical_node).
    pub aimed: PartsPerMillion,
    /// Probability that a class of moments gets a [`Deviation`](crate::Deviation), where a machine writes,
    /// gets a receipt or has an event, and at its first messages. After the first 16, one occurs in 300 ms at
    /// most.
    pub deviations: PartsPerMillion,
    /// Probability that a driver asks for a checkpoint or for free storage after an input.
    pub checkpoints: PartsPerMillion,
    /// Probability that a driver delays a poll. Half as often, it stops before the machine has no more
    /// outputs.
    pub partial_polls: PartsPerMillion,
    /// After an input, a driver passes on further ones for up to this many microseconds before it polls.
    /// After a pause, it passes on all that waited, in any order of their senders.
    pub max_batch_micros: u64,
    /// Maximum drift of a clock in either direction, in parts per million.
    pub max_drift_ppm: u32,
    /// The bound on that drift with which most nodes of Raft [read by
    /// leases](quorate::raft::Config::lease_drift_percent). Reads can be stale if the clocks exceed it, or
    /// jump.
    pub lease_drift_percent: Option<u8>,
    /// Maximum delay of a wake-up after the deadline, in microseconds.
    pub max_wake_delay_micros: u64,
    /// Probability that a machine is woken before its deadline.
    pub early_wakes: PartsPerMillion,
    /// A minority of the nodes stays down in the liveness phase.
    pub minority_stays_down: bool,
    /// The latency and the duration of a sync in the liveness phase, if they differ from those before.
    pub usual_delays: Option<(MicrosRange, MicrosRange)>,
}

impl Faults {
    /// No faults: a latency of one millisecond, reliable disks, exact clocks. Scripts start from this.
    #[must_use]
    pub const fn none() -> Self {
        Self {
            duration: Duration::ZERO,
            outage: Duration::ZERO,
            network: NetworkFaults::NONE,
            disk: DiskFaults::NONE,
            processes: Vec::new(),
            actions: Vec::new(),
            interval: MicrosRange::new(1_000_000, 1_000_000),
            span: None,
            aimed: 0,
            deviations: 0,
            checkpoints: 0,
            partial_polls: 0,
            max_batch_micros: 0,
            max_drift_ppm: 0,
            lease_drift_percent: None,
            max_wake_delay_micros: 0,
            early_wakes: 0,
            minority_stays_down: false,
            usual_delays: None,
        }
    }

    /// Selects a random subset of the faults, with random probabilities. Half of the runs disable most
    /// faults, because constant faults can hide defects that appear with few (swarm testing).
    #[must_use]
    pub fn random(rng: &mut SimRng) -> Self {
        let likelihood = if rng.below(2) == 0 { 7 } else { 2 };
        let mut is_enabled = |rng: &mut SimRng| rng.below(10) < likelihood;
        Self {
            duration: Duration::from_millis(1_500 + rng.below(6_000)),
            outage: Duration::from_millis(if rng.below(6) == 0 { 5_500 + rng.below(6_000) } else { 0 }),
            network: Self::network(rng, &mut is_enabled),
            disk: Self::disk(rng, &mut is_enabled),
            processes: ProcessFault::ALL.into_iter().filter(|_| is_enabled(rng)).collect(),
            actions: Vec::new(),
            interval: if is_enabled(rng) {
                MicrosRange::new(10_000, 400_000)
            } else {
                MicrosRange::new(200_000, 2_000_000)
            },
            span: None,
            aimed: if rng.below(2) == 0 { rng.below(700_000) as u32 } else { 0 },
            deviations: 0,
            checkpoints: if is_enabled(rng) { rng.below(20_000) as u32 } else { 0 },
            partial_polls: if is_enabled(rng) { rng.below(500_000) as u32 } else { 0 },
            max_batch_micros: 0,
            max_drift_ppm: if is_enabled(rng) { rng.below(2_000) as u32 } else { 0 },
            lease_drift_percent: None,
            max_wake_delay_micros: if is_enabled(rng) { rng.below(30_000) } else { 0 },
            early_wakes: if is_enabled(rng) { 200_000 } else { 0 },
            minority_stays_down: is_enabled(rng),
            usual_delays: None,
        }
    }

    /// Ends the delays that [`add_slowness`](Self::add_slowness) has added.
    pub(crate) fn end_slowness(&mut self) {
        if let Some(usual) = self.usual_delays {
            (self.network.latency, self.disk.sync_time) = usual;
        }
    }

    /// Adds what a machine must stand if its timeouts follow the network and the disks: urgent messages that
    /// overtake others, batches of inputs, narrow links, gray faults, outages of up to 45 s, round trips of
    /// up to a second, and syncs of up to 400 ms. The delays end with the other faults.
    pub(crate) fn add_slowness(&mut self, rng: &mut SimRng) {
        self.network.has_urgent_connection = rng.below(2) == 0;
        self.max_batch_micros = rng.choose(&[0, 100, 3_000]);
        // The runs of a fuzzer stay short.
        let is_long = self.duration >= Duration::from_secs(3) && rng.below(5) < 2;
        if is_long {
            self.make_faults_rare_and_long(rng);
        } else {
            if self.network.has_urgent_connection && rng.below(3) == 0 {
                self.network.bytes_per_second = Some(50_000 + rng.below(200_000));
            }
            self.processes.extend(ProcessFault::GRAY.into_iter().filter(|_| rng.below(5) == 0));
        }
        if !self.outage.is_zero() && rng.below(3) == 0 {
            self.outage = Duration::from_millis(21_000 + rng.below(24_000));
        }
        self.usual_delays = Some((self.network.latency, self.disk.sync_time));
        let (range, most_micros) = match rng.below(10) {
            0 => (&mut self.network.latency, 450_000),
            1 => (&mut self.disk.sync_time, 360_000),
            _ => return,
        };
        let micros = rng.below(most_micros);
        *range = MicrosRange::new(range.min + micros, range.max + micros);
        if !is_long {
            self.duration *= 3;
            self.interval = MicrosRange::new(3 * self.interval.min, 3 * self.interval.max);
        }
    }

    /// Leaves a majority healthy for most of the run, while the faults of the others outlast all timeouts.
    fn make_faults_rare_and_long(&mut self, rng: &mut SimRng) {
        let NetworkFaults { latency, reorder, duplicate, has_urgent_connection, .. } = self.network;
        let drop = self.network.drop / 300;
        self.network =
            NetworkFaults { latency, reorder, drop, duplicate, has_urgent_connection, ..NetworkFaults::NONE };
        self.processes.retain(|fault| ProcessFault::OF_A_MINORITY.contains(fault));
        self.processes.extend(ProcessFault::GRAY.into_iter().filter(|_| rng.below(2) == 0));
        self.processes.push(rng.choose(&ProcessFault::GRAY));
        (self.aimed, self.disk.sync_failure) = (self.aimed / 10, 0);
        self.duration = Duration::from_millis(25_000 + rng.below(15_000));
        self.interval = MicrosRange::new(3_000_000, 14_000_000);
        self.span = Some(MicrosRange::new(1_000_000, rng.choose(&[5_000_000, 12_000_000, 25_000_000])));
    }

    fn network(rng: &mut SimRng, is_enabled: &mut impl FnMut(&mut SimRng) -> bool) -> NetworkFaults {
        let mut share =
            |rng: &mut SimRng, most: u64| if is_enabled(rng) { rng.below(most) as u32 } else { 0 };
        let (drop, duplicate, duplicate_late) =
            (share(rng, 300_000), share(rng, 100_000), share(rng, 30_000));
        let (corrupt, misdeliver, other_cluster) =
            (share(rng, 50_000), share(rng, 20_000), share(rng, 20_000));
        let (reorder, slow, narrow) = (is_enabled(rng), is_enabled(rng), is_enabled(rng));
        let least = 50 + rng.below(1_000);
        let most = least + rng.below(if slow { 50_000 } else { 3_000 });
        let max_in_flight = if narrow { 2 + rng.below(30) as u32 } else { 1_000 };
        let latency = MicrosRange::new(least, most);
        NetworkFaults {
            latency,
            reorder,
            drop,
            duplicate,
            duplicate_late,
            corrupt,
            misdeliver,
            other_cluster,
            max_in_flight,
            ..NetworkFaults::NONE
        }
    }

    fn disk(rng: &mut SimRng, is_enabled: &mut impl FnMut(&mut SimRng) -> bool) -> DiskFaults {
        let slow = is_enabled(rng);
        let least = 50 + rng.below(500);
        DiskFaults {
            sync_time: MicrosRange::new(least, least + rng.below(if slow { 40_000 } else { 1_000 })),
            receipt_delay: if is_enabled(rng) {
                MicrosRange::new(0, rng.below(20_000))
            } else {
                MicrosRange::new(0, 0)
            },
            batched: is_enabled(rng),
            overlapped: is_enabled(rng),
            sync_failure: if is_enabled(rng) { rng.below(2_000) as u32 } else { 0 },
            snapshot_failure: if is_enabled(rng) { rng.below(300_000) as u32 } else { 0 },
            keeps_unsynced_prefix: rng.below(4) > 0,
            loses_synced_writes: false,
        }
    }
}
