//! The settings of a board, and the sizes and times that follow from its application and its radio.

use crate::link::to_micros;
use crate::{ConfigError, CryptoRng, DutyCycle, FlashOptions, Link, LinkConfig, Phy};
use core::ops::Range;
use core::time::Duration;
use embedded_storage::nor_flash::NorFlash;
use quorate::fixed_space;
use quorate::space::Compact;
use quorate::{Bounded, ClusterId, NodeId, Replicated};

/// Length of the longest command, and of the longest reply.
pub const MAX_COMMAND_BYTES: usize = 128;
/// Length of the longest frame that a board sends or receives.
pub const FRAME_BYTES: usize = 127;
/// The smallest frame length that a radio must support. It holds most claims with their header and
/// authentication. Longer ones are sent in fragments.
pub const MIN_FRAME_BYTES: usize = 80;

pub(crate) const MAX_MEMBERS: usize = 10;
/// Entries of the log in memory.
pub(crate) const WINDOW: usize = 16;
/// The longest encoding of an entry without its command. Its numbers are varints, which grow over time.
const ENTRY_BYTES: usize = 40;
/// The longest encoding of a message or a record without its entries.
const HEADER_BYTES: usize = 64;
pub(crate) const MESSAGE_BYTES: usize = HEADER_BYTES + Sizes::batch_bytes(MAX_COMMAND_BYTES);

/// Boards whose last reply the cluster keeps.
const SESSIONS: usize = 12;

/// The machine of a [`Member`](crate::Member). It queues no commands, since boards repeat their calls.
pub type Machine<A, const NODES: usize, const CHANGES: bool> =
    Replicated<A, Space<NODES, CHANGES>, SESSIONS, 1>;

type Space<const NODES: usize, const CHANGES: bool> = fixed_space! {
    nodes: NODES,
    log_entries: WINDOW,
    requests: 1,
    membership_changes: CHANGES,
    profile: Compact,
};

/// The link of a [`Member`](crate::Member) or a [`Client`](crate::Client). It has no peer table, because
/// members and clients detect duplicates themselves.
pub type BoardLink = Link<0, 512, MESSAGE_BYTES, FRAME_BYTES>;

/// The identity and the settings of a board. All but `id` and `watchdog_limit` are the same in a whole
/// cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The cluster. Frames of other clusters are dropped.
    pub cluster: ClusterId,
    /// The ID of the board, below `u32::MAX`. Equal messages to IDs from 1 to 64 share a frame, which saves
    /// airtime. An erased member needs a new ID.
    pub id: NodeId,
    /// If set, heartbeats come at this interval, and an idle follower switches its receiver off between them.
    /// A command then waits for the next heartbeat, and a failed leader is replaced after 7 to 14
    /// intervals. The default is `None`.
    pub sleep_interval: Option<Duration>,
    /// While the application has a deadline, the time between two writes to the log. If a majority restarts
    /// at once, deadlines may be late by up to this interval. The default is two minutes. A shorter one
    /// applies [near a deadline](quorate::replicated::Settings::tick_interval). The interval is at least
    /// seven heartbeats.
    pub tick_interval: Duration,
    /// The share of the time in which a board may send. Heartbeats take at most two fifths of that share. The
    /// default is no limit.
    pub duty_cycle: DutyCycle,
    /// The longest timeout that the watchdog of this board may have, if the board drives an exclusive output.
    /// The next owner of the output waits for this long, because this board may hang. A board whose watchdog
    /// is slower, for example because of its bootloader, gets no such output. The default is 2 s.
    pub watchdog_limit: Duration,
    /// The key of the cluster, which authenticates and encrypts the frames.
    #[cfg(feature = "auth")]
    pub key: Option<crate::Key>,
    /// A second key that is accepted while `key` is being rotated: first the new key, then the old one. The
    /// board never sends with the second key.
    #[cfg(feature = "auth")]
    pub second_key: Option<crate::Key>,
    is_insecure: bool,
}

impl Config {
    /// The default settings of board `id` in a cluster. A board or a client starts with them only after
    /// `with_keys`, which needs the feature `auth`, or after [`insecure`](Self::insecure).
    #[must_use]
    pub const fn new(cluster: u64, id: u64) -> Self {
        Self {
            cluster: ClusterId::new(cluster),
            id: NodeId::new(id),
            sleep_interval: None,
            tick_interval: Duration::from_secs(120),
            duty_cycle: DutyCycle::UNLIMITED,
            watchdog_limit: Duration::from_secs(2),
            #[cfg(feature = "auth")]
            key: None,
            #[cfg(feature = "auth")]
            second_key: None,
            is_insecure: false,
        }
    }

    /// These settings with a [`key`](Self::key) and a [`second_key`](Self::second_key).
    #[cfg(feature = "auth")]
    #[must_use]
    pub fn with_keys(self, key: [u8; 32], second_key: Option<[u8; 32]>) -> Self {
        Self { key: Some(crate::Key::new(key)), second_key: second_key.map(crate::Key::new), ..self }
    }

    /// These settings for a board that may run without a key, as on a wire that you trust. Anybody in range
    /// can then read and forge its frames. With a key, this has no effect.
    #[must_use]
    pub const fn insecure(self) -> Self {
        Self { is_insecure: true, ..self }
    }

    /// The settings of a [`Link`] for one boot of this board, with its keys and its duty cycle. `rng` is the
    /// chip's hardware generator, from which the link draws its first nonce.
    #[must_use]
    pub fn link(&self, incarnation: u32, phy: Phy, rng: &mut impl CryptoRng) -> LinkConfig {
        let mut link = self.link_without_nonce(phy);
        link.incarnation = incarnation;
        if link.is_sealed() {
            // A board whose flash was erased or restored does not repeat a nonce.
            link.first_counter = rng.next_u64() >> 16;
        }
        link
    }

    /// The times that follow from these settings, for a radio with `phy` and a voter's `NODES`.
    #[must_use]
    pub fn timeouts(&self, phy: Phy, nodes: usize) -> Timeouts {
        Timeouts(Timing::new(&self.link_without_nonce(phy), nodes, self.sleep_interval))
    }

    fn link_without_nonce(&self, phy: Phy) -> LinkConfig {
        let mut link = LinkConfig::new(self.cluster, self.id, 0, phy);
        link.duty_cycle = self.duty_cycle;
        link.is_insecure = self.is_insecure;
        #[cfg(feature = "auth")]
        if self.key.is_some() {
            link.key = self.key.clone();
            link.second_key.clone_from(&self.second_key);
        }
        link
    }

    #[cfg(feature = "auth")]
    const fn has_key(&self) -> bool {
        self.key.is_some()
    }

    #[cfg(not(feature = "auth"))]
    const fn has_key(&self) -> bool {
        false
    }

    /// Checks, before the flash is opened, that the board has a key or is insecure. Also checks that the IDs
    /// of this board and of `others` are below `u32::MAX`. With `--cfg quorate_narrow`, larger IDs saturate
    /// to that value.
    pub(crate) fn check(&self, others: &[u64]) -> Result<(), ConfigError> {
        if !self.has_key() && !self.is_insecure {
            return Err(ConfigError::NO_KEY);
        }

        let fits = |id: &u64| *id < u32::MAX.into();
        if fits(&self.id.get()) && others.iter().all(fits) {
            Ok(())
        } else {
            Err(ConfigError("an ID has 32 bits, and is below `u32::MAX`"))
        }
    }

    /// Computes the timing for a cluster of up to `nodes` members, and sets the timeouts of `link` to match.
    pub(crate) fn timing(&self, link: &mut LinkConfig, nodes: usize) -> Timing {
        let timing = Timing::new(link, nodes, self.sleep_interval);
        let lifetime = u32::try_from(timing.election_timeout).unwrap_or(u32::MAX).max(link.lifetime_micros);
        // A queued or partly received message lives for at least one election timeout.
        link.lifetime_micros = lifetime;
        link.reassembly_micros = lifetime;
        timing
    }
}

/// The memory and the flash that an application needs, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The longest record: a checkpoint with a full log.
    pub record_bytes: usize,
    /// The longest snapshot.
    pub snapshot_bytes: usize,
    /// The buffer of a [`Member`](crate::Member), which holds the stored log or a snapshot.
    pub buffer_bytes: usize,
}

impl Sizes {
    /// The sizes of a [`Member`](crate::Member). The call does not compile if a command or a reply is
    /// too long.
    #[must_use]
    pub const fn of<A: Bounded, const NODES: usize>() -> Self {
        const {
            assert!(A::COMMAND_BYTES <= MAX_COMMAND_BYTES, "a command has at most 128 bytes: split it");
            assert!(A::REPLY_BYTES <= MAX_COMMAND_BYTES, "a reply has at most 128 bytes: shorten it");
            assert!(NODES >= 1 && NODES <= MAX_MEMBERS, "a cluster of boards has 1 to 10 members");
        }

        let record_bytes = HEADER_BYTES + WINDOW * (ENTRY_BYTES + A::COMMAND_BYTES);
        let snapshot_bytes = Machine::<A, NODES, false>::SNAPSHOT_BYTES;
        // The log holds the longest record and one more before a checkpoint replaces both. The 72 bytes are
        // the overhead that `Flash::read_log` documents.
        let log_bytes = record_bytes + 72 + HEADER_BYTES + Self::batch_bytes(A::COMMAND_BYTES);
        Self {
            record_bytes,
            snapshot_bytes,
            buffer_bytes: if log_bytes > snapshot_bytes { log_bytes } else { snapshot_bytes },
        }
    }

    /// The options of a store in `region`, which is a range of offsets in bytes.
    #[must_use]
    pub const fn flash_options<F: NorFlash>(
        &self,
        cluster: ClusterId,
        node: NodeId,
        region: Range<u32>,
    ) -> FlashOptions {
        FlashOptions {
            cluster,
            node,
            start_bytes: region.start,
            pages: region.end.saturating_sub(region.start) / F::ERASE_SIZE as u32,
            record_bytes: self.record_bytes as u32,
            snapshot_bytes: self.snapshot_bytes as u32,
        }
    }

    /// The size limit for the entries in one message or record, by Raft's estimate of their size. The limit
    /// is large enough for one entry with the longest command.
    pub(crate) const fn append_bytes(command_bytes: usize) -> usize {
        64 + if command_bytes > 48 { command_bytes } else { 48 }
    }

    /// The longest encoding of the entries that fit into `append_bytes`. Raft's estimate is at least 4/5 of
    /// the encoded length.
    const fn batch_bytes(command_bytes: usize) -> usize {
        Self::append_bytes(command_bytes) * 5 / 4
    }
}

/// The times that a cluster of boards keeps, as its clocks measure them. [`Config::timeouts`] computes them.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts(Timing);

impl Timeouts {
    /// The interval of heartbeats. An election starts after 7 to 14 of them are missed.
    #[must_use]
    pub const fn heartbeat(&self) -> Duration {
        micros(self.0.heartbeat)
    }

    /// How long a request waits for the leader's invitation, and then for its response: 28 heartbeats, and at
    /// least 5 s.
    #[must_use]
    pub const fn request(&self) -> Duration {
        micros(self.0.request_timeout)
    }

    /// How long a command can take effect after its board has given up: twice `request`, and a heartbeat.
    ///
    /// The exception is a command that is in a voter's flash when power fails, or when jamming takes the
    /// majority. The voters cannot always tell that command from an acknowledged one. It is then in the first
    /// state after the outage, however long that is, or in none.
    #[must_use]
    pub const fn command_lifetime(&self) -> Duration {
        micros(self.0.commit_timeout() + self.0.heartbeat)
    }

    /// Within this time after a command is committed, each member shows its effect, or reports that it has
    /// lost contact: 84 heartbeats, and at least 5 s. A usual change of leader takes less.
    #[must_use]
    pub const fn contact(&self) -> Duration {
        micros(self.0.contact_timeout)
    }

    /// The shortest lease of a lock: 28 heartbeats. A holder renews with two thirds of its lease left, which
    /// have to outlast a change of leader. Where a duty cycle sets the heartbeat, it is 56, because renewals
    /// share that airtime.
    #[must_use]
    pub const fn shortest_lease(&self) -> Duration {
        micros(self.0.shortest_lease)
    }

    /// The wait before a request to finish an upgrade, in which the leader notices a member that is off.
    #[must_use]
    pub const fn upgrade_delay(&self) -> Duration {
        micros(upgrade_delay(self.0.request_timeout))
    }
}

/// The times of a cluster, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// The time in which one member replies, without any time to process that reply.
    pub(crate) slot: u64,
    /// The time for a backoff, a command, and the replies of all members.
    pub(crate) round_trip: u64,
    pub(crate) heartbeat: u64,
    pub(crate) election_timeout: u64,
    pub(crate) request_timeout: u64,
    pub(crate) contact_timeout: u64,
    pub(crate) shortest_lease: u64,
}

impl Timing {
    /// The lower bound of a round trip, which leaves boards time to write to flash and for other work.
    const MIN_ROUND_TRIP: u64 = 10_000;
    /// Missed heartbeats before an election. If 40 % of the frames are lost, this many heartbeats in a row
    /// are lost with a chance of 1 in 600.
    const MISSED_HEARTBEATS: u64 = 7;

    /// Derives the times of a cluster of `nodes` members from the airtime of its frames. The heartbeat
    /// interval is the longest of four round trips, the interval that the duty cycle needs, and
    /// `sleep_interval`.
    fn new(link: &LinkConfig, nodes: usize, sleep_interval: Option<Duration>) -> Self {
        let slot = u64::from(link.reply_micros());
        let command_airtime = u64::from(link.phy.airtime_micros(64));
        let round_trip = (2 * command_airtime + slot * (nodes as u64 + 1)).max(Self::MIN_ROUND_TRIP);

        // At this interval, heartbeats take two fifths of the duty cycle. A follower that lags gets
        // heartbeats of its own, and the leader still needs airtime for its entries.
        let duty_interval = command_airtime * u64::from(2_500 / link.duty_cycle.permille.max(1));
        let heartbeat = (4 * round_trip).max(duty_interval).max(sleep_interval.map_or(0, to_micros));
        // No cluster needs more than an hour, and the limit keeps the products below from overflowing.
        let heartbeat = heartbeat.min(3_600_000_000);
        let election_timeout = Self::MISSED_HEARTBEATS * heartbeat;

        Self {
            slot,
            round_trip,
            heartbeat,
            election_timeout,
            request_timeout: (4 * election_timeout).max(5_000_000),
            shortest_lease: 4 * Self::MISSED_HEARTBEATS * heartbeat.max(2 * duty_interval),
            contact_timeout: (12 * election_timeout).max(5_000_000),
        }
    }

    /// The time from its invitation within which a command has to be committed.
    pub(crate) const fn commit_timeout(&self) -> u64 {
        2 * self.request_timeout
    }

    /// The time between two requests to join: 7/8 of a heartbeat. Like the shortest lease, it is twice as
    /// long where a duty cycle sets the heartbeat.
    pub(crate) const fn join_interval(&self) -> u64 {
        self.shortest_lease / 32
    }
}

pub(crate) fn node_ids<const NODES: usize>(ids: &[u64]) -> heapless::Vec<NodeId, NODES> {
    let mut nodes = heapless::Vec::new();
    for &id in ids {
        let _ = nodes.push(NodeId::new(id));
    }
    nodes
}

pub(crate) const fn upgrade_delay(request_timeout: u64) -> u64 {
    request_timeout / 2
}

/// Converts microseconds. It is not inlined, because its division takes much flash on a small chip.
#[inline(never)]
pub(crate) const fn micros(micros: u64) -> Duration {
    Duration::from_micros(micros)
}
