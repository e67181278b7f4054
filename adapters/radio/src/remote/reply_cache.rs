//! The node's side of requests: it executes each once and caches the last reply to each client.

use super::RequestOutcome;
use super::client::split_request_number;
use heapless::Vec;
use quorate::NodeId;
use quorate::codec::{self, BufferFull};

/// Keeps the last request of each of up to `CLIENTS` clients, and then its reply, in up to `BYTES` bytes. `T`
/// is a ticket. If the cache is full, the client that was silent for longest and has no pending request is
/// replaced.
///
/// Tickets start again with each incarnation of a machine, so a restored machine needs a new cache. Clients
/// retry their pending requests.
#[derive(Debug)]
pub struct ReplyCache<T, const CLIENTS: usize, const BYTES: usize> {
    entries: Vec<CacheEntry<T, BYTES>, CLIENTS>,
    /// The node that clients should try.
    leader: Option<NodeId>,
    request_count: u32,
    dropped: u32,
}

#[derive(Debug)]
struct CacheEntry<T, const BYTES: usize> {
    client: NodeId,
    request_number: u64,
    state: RequestState<T>,
    /// The request, or the whole reply.
    bytes: Vec<u8, BYTES>,
    /// Number of requests that this cache had taken in when the client was heard last.
    last_used: u32,
}

/// The state of a request.
#[derive(Debug, PartialEq, Eq)]
enum RequestState<T> {
    /// The request was received.
    Received,
    /// The machine executes the request.
    Executing(T),
    /// The reply has to be sent.
    ReplyPending,
    /// The reply was sent.
    Replied,
    /// The machine refused the request. A retry counts as new.
    Rejected,
}

impl<T, const CLIENTS: usize, const BYTES: usize> Default for ReplyCache<T, CLIENTS, BYTES> {
    fn default() -> Self {
        Self { entries: Vec::new(), leader: None, request_count: 0, dropped: 0 }
    }
}

impl<T: Copy + Eq, const CLIENTS: usize, const BYTES: usize> ReplyCache<T, CLIENTS, BYTES> {
    /// Sets the node that replies name to clients.
    pub fn set_leader(&mut self, leader: Option<NodeId>) {
        self.leader = leader;
    }

    /// Takes in a request. It is dropped if it is malformed, older than another of the same client, or if the
    /// cache is full. One that is too long gets [`RequestOutcome::Invalid`].
    pub fn handle_request(&mut self, client: NodeId, message: &[u8]) {
        self.request_count = self.request_count.wrapping_add(1);
        if self.try_handle_request(client, message).is_none() {
            self.dropped = self.dropped.wrapping_add(1);
        }
    }

    /// Returns the next new request. Call [`begin`](Self::begin) or [`reply`](Self::reply) with its outcome;
    /// otherwise the client has to retry.
    pub fn next_request(&mut self) -> Option<(NodeId, &[u8])> {
        let row = self.entries.iter_mut().find(|row| row.state == RequestState::Received)?;
        row.state = RequestState::Rejected;
        Some((row.client, &row.bytes))
    }

    /// Marks that the machine executes the client's last request. Another request with this ticket is from an
    /// earlier incarnation of the machine; its client has to retry.
    pub fn begin(&mut self, client: NodeId, ticket: T) {
        for row in self.entries.iter_mut().filter(|row| row.state == RequestState::Executing(ticket)) {
            row.state = RequestState::Rejected;
        }
        if let Some(row) = self.entry(client) {
            row.state = RequestState::Executing(ticket);
        }
    }

    /// Stores the reply to the request with this ticket, unless its client has sent another request since.
    pub fn complete(&mut self, ticket: T, put: impl FnOnce(&mut Vec<u8, BYTES>) -> Result<(), BufferFull>) {
        let row = self.entries.iter().find(|row| row.state == RequestState::Executing(ticket));
        if let Some(client) = row.map(|row| row.client) {
            self.reply(client, put);
        }
    }

    /// Stores the reply to the client's last request. If it does not fit, the client gets
    /// [`RequestOutcome::ReplyTooLong`].
    pub fn reply(&mut self, client: NodeId, put: impl FnOnce(&mut Vec<u8, BYTES>) -> Result<(), BufferFull>) {
        let leader = self.leader;
        let Some(entry) = self.entry(client) else { return };
        entry.bytes.clear();
        let put = codec::encode(&(entry.request_number, leader), &mut entry.bytes).and_then(|()| {
            let header_bytes = entry.bytes.len();
            // Without any reply, the client would retry, and its command would be applied again and again.
            put(&mut entry.bytes).or_else(|BufferFull| {
                entry.bytes.truncate(header_bytes);
                RequestOutcome::<()>::ReplyTooLong.put(&mut entry.bytes)
            })
        });
        entry.state = if put.is_ok() { RequestState::ReplyPending } else { RequestState::Rejected };
    }

    /// Returns the next reply to send, and its receiver.
    pub fn next_reply(&mut self) -> Option<(NodeId, &[u8])> {
        let row = self.entries.iter_mut().find(|row| row.state == RequestState::ReplyPending)?;
        row.state = RequestState::Replied;
        Some((row.client, &row.bytes))
    }

    /// Number of dropped requests.
    #[must_use]
    pub fn dropped(&self) -> u32 {
        self.dropped
    }

    fn try_handle_request(&mut self, client: NodeId, message: &[u8]) -> Option<()> {
        let (number, body) = split_request_number(message)?;
        let at = self.entry_or_evict(client)?;
        let received = self.request_count;
        let entry = self.entries.get_mut(at)?;
        entry.last_used = received;
        let is_current = number >= entry.request_number;
        let is_new = number > entry.request_number
            || number == entry.request_number && entry.state == RequestState::Rejected;
        if is_new {
            (entry.request_number, entry.state) = (number, RequestState::Received);
            match Vec::from_slice(body) {
                Ok(bytes) => entry.bytes = bytes,
                Err(_) => self.reply(client, |reply| RequestOutcome::<()>::Invalid.put(reply)),
            }
        } else if number == entry.request_number && entry.state == RequestState::Replied {
            entry.state = RequestState::ReplyPending;
        }
        is_current.then_some(())
    }

    fn entry(&mut self, client: NodeId) -> Option<&mut CacheEntry<T, BYTES>> {
        self.entries.iter_mut().find(|entry| entry.client == client)
    }

    /// The entry of a client. It may replace a client without a pending request.
    fn entry_or_evict(&mut self, client: NodeId) -> Option<usize> {
        if let Some(at) = self.entries.iter().position(|row| row.client == client) {
            return Some(at);
        }
        let row = CacheEntry {
            client,
            request_number: 0,
            state: RequestState::Rejected,
            bytes: Vec::new(),
            last_used: self.request_count,
        };
        let Err(row) = self.entries.push(row) else { return self.entries.len().checked_sub(1) };
        let clock = self.request_count;
        let idle =
            |row: &CacheEntry<T, BYTES>| matches!(row.state, RequestState::Replied | RequestState::Rejected);
        let idle = self.entries.iter_mut().enumerate().filter(|(_, row)| idle(row));
        let (at, slot) = idle.max_by_key(|(_, row)| clock.wrapping_sub(row.last_used))?;
        *slot = row;
        Some(at)
    }
}
