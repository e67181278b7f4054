//! The queue of outgoing messages.

use super::MessageKind;
use crate::frame::Receivers;
use quorate::codec::{BufferFull, Sink};

/// The buffer that a message is encoded into.
pub struct MessageBuffer<'r> {
    bytes: &'r mut [u8],
    used: usize,
}

impl<'r> MessageBuffer<'r> {
    pub(crate) const fn new(bytes: &'r mut [u8]) -> Self {
        Self { bytes, used: 0 }
    }

    pub(crate) fn filled(&self) -> &[u8] {
        self.bytes.get(..self.used).unwrap_or_default()
    }
}

impl Sink for MessageBuffer<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        let end = self.used.checked_add(bytes.len()).ok_or(BufferFull)?;
        self.bytes.get_mut(self.used..end).ok_or(BufferFull)?.copy_from_slice(bytes);
        self.used = end;
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueuedMessage {
    /// The offset of the message's header in the queue.
    pub offset: usize,
    pub len: u16,
    pub kind: MessageKind,
    /// True if a fragment of the message was sent.
    pub is_started: bool,
    pub to: Receivers,
    /// The time at which the message expires, in microseconds.
    pub expires_at: u64,
}

impl QueuedMessage {
    pub const fn len(&self) -> usize {
        self.len as usize
    }

    const fn end(&self) -> usize {
        self.offset + HEADER_BYTES + self.len()
    }
}

/// The reason why a message was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EnqueueError {
    /// Other messages have to be sent first.
    QueueFull,
    /// The message would not fit even into an empty queue.
    TooLong,
}

/// Messages in one buffer, oldest first, each after a header. Short messages therefore take little space.
pub(crate) struct SendQueue<const BYTES: usize> {
    bytes: [u8; BYTES],
    used: usize,
}

/// The header of a queued message holds its length, its kind and flags, its receivers, and its expiry.
pub(crate) const HEADER_BYTES: usize = 2 + 1 + 8 + 8;

const STARTED_FLAG: u8 = 0x80;

impl<const BYTES: usize> SendQueue<BYTES> {
    /// The largest number of queued messages.
    pub const MAX_MESSAGES: usize = BYTES / HEADER_BYTES;

    pub const fn new() -> Self {
        Self { bytes: [0; BYTES], used: 0 }
    }

    pub const fn is_empty(&self) -> bool {
        self.used == 0
    }

    pub const fn used_bytes(&self) -> usize {
        self.used
    }

    /// Appends a message of up to `max_bytes` bytes that `put` encodes.
    pub fn push(
        &mut self,
        to: Receivers,
        kind: MessageKind,
        expires_at: u64,
        max_bytes: usize,
        put: impl Fn(&mut MessageBuffer<'_>) -> Result<(), BufferFull>,
    ) -> Result<QueuedMessage, EnqueueError> {
        let offset = self.used;
        let unused = self.bytes.get_mut(offset..).unwrap_or_default();
        let (head, free) = unused.split_first_chunk_mut::<HEADER_BYTES>().ok_or(EnqueueError::QueueFull)?;
        let has_space_for_longest = free.len() >= max_bytes;
        let capacity = free.len().min(max_bytes);

        let mut buffer = MessageBuffer::new(free.get_mut(..capacity).unwrap_or_default());
        if let Err(BufferFull) = put(&mut buffer) {
            return Err(if has_space_for_longest { EnqueueError::TooLong } else { EnqueueError::QueueFull });
        }
        let len = u16::try_from(buffer.used).map_err(|_| EnqueueError::TooLong)?;

        let queued = QueuedMessage { offset, len, kind, is_started: false, to, expires_at };
        queued.write(head);
        self.used = queued.end();
        Ok(queued)
    }

    /// The message at an offset. The oldest is at 0.
    #[inline(never)]
    pub fn get(&self, offset: usize) -> Option<QueuedMessage> {
        QueuedMessage::read(offset, self.bytes.get(offset..self.used)?.first_chunk()?)
    }

    /// The messages, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = QueuedMessage> {
        let mut offset = 0;
        core::iter::from_fn(move || {
            let queued = self.get(offset)?;
            offset = queued.end();
            Some(queued)
        })
    }

    /// Bytes of requests and replies of clients.
    pub fn client_bytes(&self) -> usize {
        let of_clients = self.iter().filter(|queued| queued.kind.is_of_client());
        of_clients.map(|queued| HEADER_BYTES + queued.len()).sum()
    }

    /// The bytes of a message.
    pub fn message(&self, queued: &QueuedMessage) -> &[u8] {
        self.bytes.get(queued.offset + HEADER_BYTES..queued.end()).unwrap_or_default()
    }

    /// Merges `new` into an earlier message with the same bytes, if there is one. The earlier message gains
    /// the receiver of `new`, and `new` is removed.
    pub fn merge(&mut self, new: &QueuedMessage) {
        // The earlier message that will carry `new`: its offset, and its receivers after the merge.
        let mut carrier = None;
        for earlier in self.iter().take_while(|earlier| earlier.offset < new.offset) {
            let has_same_content = earlier.kind == new.kind
                && !earlier.is_started
                && self.message(&earlier) == self.message(new);
            let has_same_receiver = match new.to {
                Receivers::One(node) => earlier.to.contains(node),
                Receivers::Several(_) => earlier.to == new.to,
            };
            if has_same_content && has_same_receiver {
                carrier = Some((earlier.offset, earlier.to));
                break;
            } else if has_same_receiver {
                // A message does not overtake an earlier one for its receiver.
                carrier = None;
            } else if has_same_content {
                carrier = earlier.to.union(new.to).map(|to| (earlier.offset, to));
            }
        }

        if let Some((offset, to)) = carrier
            && let Some(earlier) = self.get(offset)
        {
            self.update(&QueuedMessage { to, ..earlier });
            self.remove(new);
        }
    }

    /// Stores the changed header of a message.
    pub fn update(&mut self, queued: &QueuedMessage) {
        if let Some(head) = self.bytes.get_mut(queued.offset..).and_then(<[u8]>::first_chunk_mut) {
            queued.write(head);
        }
    }

    /// Removes a message. The offsets of all later messages change.
    pub fn remove(&mut self, queued: &QueuedMessage) {
        let len = HEADER_BYTES + queued.len();
        if let Some(tail) = self.bytes.get_mut(queued.offset..self.used).filter(|tail| tail.len() >= len) {
            tail.copy_within(len.., 0);
            self.used -= len;
        }
    }
}

impl QueuedMessage {
    /// Encodes the header: two bytes of length, one of kind and flags, eight of receivers, and eight of
    /// expiry.
    fn write(&self, head: &mut [u8; HEADER_BYTES]) {
        let started = if self.is_started { STARTED_FLAG } else { 0 };
        let [low, high] = self.len.to_le_bytes();
        let (several, to) = self.to.encode();

        head[..3].copy_from_slice(&[low, high, self.kind.bits() | several | started]);
        head[3..11].copy_from_slice(&to.to_le_bytes());
        head[11..].copy_from_slice(&self.expires_at.to_le_bytes());
    }

    fn read(offset: usize, bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let (&[low, high, flags], rest) = bytes.split_first_chunk()?;
        let (&to, rest) = rest.split_first_chunk()?;
        let (&expires_at, _) = rest.split_first_chunk()?;
        Some(Self {
            offset,
            len: u16::from_le_bytes([low, high]),
            kind: MessageKind::from_bits(flags)?,
            is_started: flags & STARTED_FLAG != 0,
            to: Receivers::decode(flags, u64::from_le_bytes(to)),
            expires_at: u64::from_le_bytes(expires_at),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_support::properties::quickcheck;
    use std::vec::Vec;

    fn add(queue: &mut SendQueue<128>, to: u64, message: &[u8]) -> Result<QueuedMessage, EnqueueError> {
        queue.push(Receivers::Several(to), MessageKind::Request, to, 60, |buffer| buffer.put(message))
    }

    #[test]
    fn full_queue_and_oversized_message_are_distinct_errors() {
        let mut queue = SendQueue::<128>::new();
        assert_eq!(add(&mut queue, 1, &[1; 61]), Err(EnqueueError::TooLong));
        assert!(add(&mut queue, 1, &[1; 60]).is_ok());
        assert_eq!(add(&mut queue, 1, &[1; 60]), Err(EnqueueError::QueueFull));
        assert!(add(&mut queue, 1, &[1; 30]).is_ok());
    }

    #[test]
    fn queue_matches_a_model() {
        fn property(steps: Vec<(u8, u8, bool)>) -> bool {
            let mut queue = SendQueue::<128>::new();
            let mut model: Vec<(u64, Vec<u8>, bool)> = Vec::new();
            for (number, (len, which, remove)) in steps.into_iter().enumerate() {
                let number = number as u64;
                let message = std::vec![len; usize::from(len % 64)];
                if !remove {
                    if add(&mut queue, number, &message).is_ok() {
                        model.push((number, message, false));
                    }
                } else if !model.is_empty() {
                    let which = usize::from(which) % model.len();
                    let waiting = queue.iter().nth(which).expect("as many as in the model");
                    if model[which].2 {
                        queue.remove(&waiting);
                        model.remove(which);
                    } else {
                        queue.update(&QueuedMessage { is_started: true, ..waiting });
                        model[which].2 = true;
                    }
                }
            }

            let seen: Vec<_> =
                queue.iter().map(|w| (w.to.encode().1, queue.message(&w).to_vec(), w.is_started)).collect();
            seen == model && queue.is_empty() == model.is_empty()
        }
        quickcheck(property as fn(Vec<(u8, u8, bool)>) -> bool);
    }
}
