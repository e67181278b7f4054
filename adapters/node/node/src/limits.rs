//! Limits of a node.

use std::time::Duration;

use quorate::exactly_once::KeyLimits;

/// Maximum size of the encoding of a command.
pub const MAX_COMMAND_BYTES: usize = 1 << 20;

/// Sizes of all queues and buffers of a node, and its timeouts.
///
/// ```
/// use quorate_node::Limits;
///
/// let limits = Limits { queued_requests: 16, ..Limits::default() };
/// assert!(limits.outgoing_bytes >= limits.frame_bytes);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Capacity of the inbox for requests. `Handle::request` waits while it is full.
    pub queued_requests: usize,
    /// Maximum number of requests that the machine works on at a time. Further requests stay in the inbox.
    pub in_flight_requests: usize,
    /// Maximum size of a frame in bytes, without its length prefix. Longer messages are dropped and logged. A
    /// connection that announces a longer frame is closed.
    pub frame_bytes: usize,
    /// Size in bytes of each send buffer. Each of the four connections with a peer has one.
    /// Messages are dropped while their buffer is full.
    pub outgoing_bytes: usize,
    /// Bytes of records that may wait for the storage. At this limit, the machine gets no requests or
    /// messages.
    pub storage_bytes: usize,
    /// Bytes of entries that may wait for the application of a replica. Further entries wait in the log.
    /// While a large state is encoded or hashed, the limit is eight times as high.
    pub backlog_bytes: usize,
    /// Bytes of the latest events that a replica keeps for watches.
    pub event_bytes: usize,
    /// Bytes of the latest entries that a replica keeps in memory, at least 4 MiB and at most 64 MiB. Use the
    /// same number on all nodes: a follower has to hold all uncommitted entries of its leader.
    pub window_bytes: usize,
    /// Bytes of the requests of all clients of a replica together. Further ones are refused as overload.
    pub client_bytes: usize,
    /// How long the idempotency keys of the commands that this replica accepts are kept, and how many.
    pub keys: KeyLimits,
    /// Maximum number of accepted connections that are in their handshake. At this limit, a new connection
    /// displaces an older handshake. Established connections do not count: a peer has one connection for
    /// urgent messages and one for data, for each name under which it dials this node.
    pub handshakes: usize,
    /// Maximum number of clients that a replica accepts, if it serves any. Each needs a file descriptor.
    pub clients: usize,
    /// Timeout of connecting to one IP address. Looking up a name takes as long as the system's resolver
    /// allows.
    pub connect_timeout: Duration,
    /// Timeout of the handshake, including the TLS handshake.
    pub handshake_timeout: Duration,
    /// TCP user timeout (Linux only): the connection is closed if a peer does not acknowledge bytes for this
    /// long. Links to peers do not rely on it, because their pings notice a silence within 5 s.
    pub tcp_user_timeout: Duration,
    /// Shortest delay between attempts to connect. The delay doubles with each failure.
    pub min_backoff: Duration,
    /// Longest delay between attempts to connect.
    pub max_backoff: Duration,
    /// How long a node that shuts down waits for the outcomes of its requests. After that, the node waits up
    /// to one more timeout for its application to finish, and up to four timeouts for its disk.
    pub shutdown_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            queued_requests: 1024,
            in_flight_requests: 65_536,
            frame_bytes: 4 << 20,
            outgoing_bytes: 8 << 20,
            storage_bytes: 64 << 20,
            backlog_bytes: 16 << 20,
            event_bytes: 16 << 20,
            window_bytes: 64 << 20,
            client_bytes: 64 << 20,
            keys: KeyLimits::default(),
            handshakes: 64,
            clients: 512,
            connect_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(4),
            tcp_user_timeout: Duration::from_secs(30),
            min_backoff: Duration::from_millis(50),
            max_backoff: Duration::from_secs(2),
            shutdown_timeout: Duration::from_secs(5),
        }
    }
}
