//! The bytes of one connection in both directions, encrypted or not.

use std::borrow::Cow;
use std::{fmt, io};

/// Capacity that an emptied buffer keeps.
const MAX_RETAINED_BYTES: usize = 1 << 20;

/// Encrypts the connections between nodes, and checks who is at the other end. `tls::Tls` implements it.
pub trait Security: fmt::Debug + Send + Sync {
    /// Begins to encrypt a connection to the node at `address`, as `host:port`.
    ///
    /// # Errors
    /// No node can prove that it has this address.
    fn connect(&self, address: &str) -> io::Result<Box<dyn Encryption>>;

    /// Begins to encrypt an accepted connection.
    ///
    /// # Errors
    /// The settings are not usable.
    fn accept(&self) -> io::Result<Box<dyn Encryption>>;
}

/// The encryption of one connection. It passes no plain byte in either direction before the other end has
/// proved that it is a node of this cluster, or a client that this node serves.
pub trait Encryption: Send {
    /// Takes received bytes, and appends their content to `plain`.
    ///
    /// # Errors
    /// The bytes are not valid, or the other end is refused.
    fn decrypt(&mut self, received: &[u8], plain: &mut Vec<u8>) -> io::Result<()>;

    /// Takes some bytes from the start of `plain`, and returns their number. Appends all that has to be sent
    /// to `encrypted`.
    fn encrypt(&mut self, plain: &[u8], encrypted: &mut Vec<u8>) -> usize;

    /// Returns true if the other end may call this address, `host:port`, its own.
    fn covers(&self, address: &str) -> bool;
}

#[derive(Default)]
pub(crate) struct Stream {
    encryption: Option<Box<dyn Encryption>>,
    /// The start of a hello, a reply or a frame. Bounded by the size of a frame and one read.
    incomplete: Vec<u8>,
    plain: Unsent,
    encrypted: Unsent,
}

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

    /// Returns all plain bytes that are not used yet. In the usual case they are not copied.
    pub(super) fn begin_reading<'b>(&mut self, received: &'b [u8]) -> io::Result<Cow<'b, [u8]>> {
        match &mut self.encryption {
            Some(encryption) => encryption.decrypt(received, &mut self.incomplete)?,
            None if self.incomplete.is_empty() => return Ok(Cow::Borrowed(received)),
            None => self.incomplete.extend_from_slice(received),
        }
        Ok(Cow::Owned(std::mem::take(&mut self.incomplete)))
    }

    /// Keeps what follows the `used` bytes.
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

    /// What is appended to this is sent.
    pub(super) const fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.plain.bytes
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.plain.get().len()
    }

    /// The next bytes for the socket.
    pub(crate) fn unsent(&mut self) -> &[u8] {
        let Some(encryption) = &mut self.encryption else { return self.plain.get() };
        if self.encrypted.get().is_empty() {
            let taken = encryption.encrypt(self.plain.get(), &mut self.encrypted.bytes);
            self.plain.advance(taken);
        }
        self.encrypted.get()
    }

    pub(crate) fn on_sent(&mut self, bytes: usize) {
        if self.encryption.is_some() { &mut self.encrypted } else { &mut self.plain }.advance(bytes);
    }
}

impl Unsent {
    fn get(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    fn advance(&mut self, bytes: usize) {
        self.start += bytes;
        // The buffer is compacted only when half of it is sent, so the copying stays linear.
        if self.start >= self.get().len() {
            self.bytes.drain(..std::mem::take(&mut self.start));
        }
        if self.bytes.is_empty() {
            self.bytes.shrink_to(MAX_RETAINED_BYTES);
        }
    }
}
