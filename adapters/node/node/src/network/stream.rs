//! The bytes of one connection in both directions, encrypted or not.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::{fmt, io};

use quorate::WallTime;

/// Capacity that an emptied buffer keeps. It holds the entries that a leader has in flight.
const MAX_RETAINED_BYTES: usize = 4 << 20;
/// Capacity that an empty buffer keeps when it is [trimmed](Stream::trim).
const TRIMMED_BYTES: usize = 64 << 10;
/// Queued frames wait in chunks of about this size. An urgent frame waits for one chunk at most.
const CHUNK_BYTES: usize = 256 << 10;

/// Encrypts the connections between nodes, and checks who is at the other end. `tls::Tls` implements it.
pub trait Security: fmt::Debug + Send + Sync {
    /// Starts the encryption of a connection to the node at `address`, which is `host:port`.
    ///
    /// # Errors
    /// No node can prove that it has this address.
    fn connect(&self, address: &str) -> io::Result<Box<dyn Encryption>>;

    /// Starts the encryption of an accepted connection.
    ///
    /// # Errors
    /// The settings are not usable.
    fn accept(&self) -> io::Result<Box<dyn Encryption>>;

    /// The time from which other nodes refuse the credential of this node. `None` if it does not expire.
    fn expiry(&self) -> Option<WallTime> {
        None
    }

    /// Why the latest credential of this node cannot be used, while the node continues with an earlier one.
    fn refusal(&self) -> Option<String> {
        None
    }
}

/// The encryption of one connection. No plaintext passes in either direction until the other end has proved
/// that it is a node of this cluster, or a client that this node serves.
pub trait Encryption: Send {
    /// Decrypts received bytes, and appends the plaintext to `plain`.
    ///
    /// # Errors
    /// The bytes are not valid, or the other end is refused.
    fn decrypt(&mut self, received: &[u8], plain: &mut Vec<u8>) -> io::Result<()>;

    /// Encrypts a prefix of `plain`, and returns the length of that prefix. Appends everything that has to be
    /// sent to `encrypted`, including the messages of the handshake.
    fn encrypt(&mut self, plain: &[u8], encrypted: &mut Vec<u8>) -> usize;

    /// Returns true if the credential of the other end is valid for `address`, which is `host:port`.
    fn covers(&self, address: &str) -> bool;

    /// Returns true if the credential of the other end is that of a node. Its client then finds a place even
    /// among too many other clients.
    fn is_node(&self) -> bool {
        false
    }

    /// The name of the other end, if its credential is that of an [operator](crate::admin).
    fn operator(&self) -> Option<&str> {
        None
    }
}

#[derive(Default)]
pub(crate) struct Stream {
    encryption: Option<Box<dyn Encryption>>,
    /// The start of a hello, a reply or a frame. Bounded by the size of a frame and one read.
    incomplete: Vec<u8>,
    /// Whole frames that follow `plain`, and their size.
    queued: VecDeque<Vec<u8>>,
    queued_bytes: usize,
    /// The number of bytes that were written to the socket.
    sent_bytes: u64,
    plain: Unsent,
    encrypted: Unsent,
}

/// A send buffer. The bytes before `start` are consumed.
#[derive(Default)]
struct Unsent {
    bytes: Vec<u8>,
    start: usize,
}

impl Stream {
    pub(super) fn new(encryption: Option<Box<dyn Encryption>>) -> Self {
        Self { encryption, ..Self::default() }
    }

    pub(super) fn encryption(&self) -> Option<&dyn Encryption> {
        self.encryption.as_deref()
    }

    /// Returns the plaintext that is left from earlier reads, followed by the plaintext of `received`. Pass
    /// the result to [`end_reading`](Self::end_reading) afterwards. The bytes are not copied if there is no
    /// encryption and nothing is left from earlier reads.
    pub(super) fn begin_reading<'b>(&mut self, received: &'b [u8]) -> io::Result<Cow<'b, [u8]>> {
        match &mut self.encryption {
            Some(encryption) => encryption.decrypt(received, &mut self.incomplete)?,
            None if self.incomplete.is_empty() => return Ok(Cow::Borrowed(received)),
            None => self.incomplete.extend_from_slice(received),
        }
        Ok(Cow::Owned(std::mem::take(&mut self.incomplete)))
    }

    /// Keeps the plaintext after the first `used` bytes for the next read.
    pub(super) fn end_reading(&mut self, plain: Cow<'_, [u8]>, used: usize) {
        match plain {
            Cow::Borrowed(plain) => self.incomplete.extend_from_slice(&plain[used..]),
            Cow::Owned(plain) => {
                self.incomplete = plain;
                self.incomplete.drain(..used);
            }
        }
        if self.incomplete.is_empty() {
            self.incomplete.shrink_to(MAX_RETAINED_BYTES);
        }
    }

    /// Frees the memory that empty buffers have kept from large messages.
    pub(super) fn trim(&mut self) {
        for buffer in [&mut self.incomplete, &mut self.plain.bytes, &mut self.encrypted.bytes] {
            if buffer.is_empty() {
                buffer.shrink_to(TRIMMED_BYTES);
            }
        }
    }

    /// The send buffer. The caller may append plaintext, and must not change the bytes that are already in
    /// the buffer.
    pub(super) const fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.plain.bytes
    }

    /// Lets `append` add a whole frame, behind all others. Frames in the [`buffer`](Self::buffer) may
    /// overtake it.
    pub(super) fn queue<T>(&mut self, append: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        if self.unsent_bytes() < CHUNK_BYTES && self.queued.is_empty() {
            return append(&mut self.plain.bytes);
        }

        let has_space = self.queued.back().is_some_and(|last| last.len() < CHUNK_BYTES);
        let mut chunk = if has_space { self.queued.pop_back().unwrap_or_default() } else { Vec::new() };
        let length_before = chunk.len();
        let result = append(&mut chunk);
        self.queued_bytes += chunk.len() - length_before;
        self.queued.extend((!chunk.is_empty()).then_some(chunk));
        result
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.plain.get().len() + self.queued_bytes
    }

    pub(super) const fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// The next bytes to write to the socket. With encryption, further plaintext is encrypted only after all
    /// earlier ciphertext was sent.
    pub(crate) fn unsent(&mut self) -> &[u8] {
        if self.plain.get().is_empty()
            && let Some(chunk) = self.queued.pop_front()
        {
            self.queued_bytes -= chunk.len();
            self.plain = Unsent { bytes: chunk, start: 0 };
        }

        let Some(encryption) = &mut self.encryption else { return self.plain.get() };
        if self.encrypted.get().is_empty() {
            let consumed_bytes = encryption.encrypt(self.plain.get(), &mut self.encrypted.bytes);
            self.plain.advance(consumed_bytes);
        }
        self.encrypted.get()
    }

    pub(crate) fn on_sent(&mut self, bytes: usize) {
        self.sent_bytes += bytes as u64;
        if self.encryption.is_some() {
            self.encrypted.advance(bytes);
        } else {
            self.plain.advance(bytes);
        }
    }
}

impl Unsent {
    fn get(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Marks `bytes` more bytes as consumed.
    fn advance(&mut self, bytes: usize) {
        self.start += bytes;

        // The consumed bytes are removed only once they make up at least half of the buffer. Moving the
        // remaining bytes after each write would take quadratic time.
        if self.start >= self.get().len() {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
        if self.bytes.is_empty() {
            self.bytes.shrink_to(MAX_RETAINED_BYTES);
        }
    }
}
