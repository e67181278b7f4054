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
    /// The offset of its header in the queue.
    pub offset: usize,
    pub len: u16,
    pub kind: MessageKind,
    /// True if a fragment of it was sent.
    pub is_started: bool,
    pub to: Receivers,
    /// The end of its lifetime, in microseconds.
    pub expires_at: u64,
}

impl QueuedMessage {
    pub const fn len(&self) -> usize {
        self.len as usize
    }

    /// The offset of the next message.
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

/// Messages in one buffer, oldest first, each behind a header, so that short messages take little room.
pub(crate) struct SendQueue<const BYTES: usize> {
    bytes: [u8; BYTES],
    used: usize,
}

/// Length, kind and started flag, receiver, time.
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

    /// Appends a message of up to `max_bytes` bytes that `put` encodes.
    pub fn push(
        &mut self,
        (to, kind, expires_at): (Receivers, MessageKind, u64),
        max_bytes: usize,
        put: impl Fn(&mut MessageBuffer<'_>) -> Result<(), BufferFull>,
    ) -> Result<QueuedMessage, EnqueueError> {
        let offset = self.used;
        let rest = self.bytes.get_mut(offset..).unwrap_or_default();
        let (head, room) = rest.split_first_chunk_mut::<HEADER_BYTES>().ok_or(EnqueueError::QueueFull)?;
        let enough = room.len() >= max_bytes;
        let most = room.len().min(max_bytes);
        let mut room = MessageBuffer::new(room.get_mut(..most).unwrap_or_default());
        put(&mut room)
            .map_err(|BufferFull| if enough { EnqueueError::TooLong } else { EnqueueError::QueueFull })?;
        let len = u16::try_from(room.used).map_err(|_| EnqueueError::TooLong)?;
        let waiting = QueuedMessage { offset, len, kind, is_started: false, to, expires_at };
        waiting.write(head);
        self.used = waiting.end();
        Ok(waiting)
    }

    /// The message at an offset. The oldest is at 0.
    #[inline(never)]
    pub fn get(&self, offset: usize) -> Option<QueuedMessage> {
        QueuedMessage::read(offset, self.bytes.get(offset..self.used)?.first_chunk()?)
    }

    /// The messages, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = QueuedMessage> {
        let mut at = 0;
        core::iter::from_fn(move || {
            let waiting = self.get(at)?;
            at = waiting.end();
            Some(waiting)
        })
    }

    /// Bytes of requests and replies of clients.
    pub fn client_bytes(&self) -> usize {
        let theirs = self.iter().filter(|waiting| waiting.kind.is_of_client());
        theirs.map(|waiting| HEADER_BYTES + waiting.len()).sum()
    }

    /// The bytes of a message.
    pub fn message(&self, of: &QueuedMessage) -> &[u8] {
        self.bytes.get(of.offset + HEADER_BYTES..of.end()).unwrap_or_default()
    }

    /// If an earlier message has the same bytes, adds the receiver of `new` to that one, and removes `new`.
    pub fn merge(&mut self, new: &QueuedMessage) {
        let mut carrier = None;
        for earlier in self.iter().take_while(|earlier| earlier.offset < new.offset) {
            let is_same = (earlier.kind, earlier.is_started) == (new.kind, false)
                && self.message(&earlier) == self.message(new);
            let is_receiver = match new.to {
                Receivers::One(node) => earlier.to.contains(node),
                Receivers::Several(_) => earlier.to == new.to,
            };
            if is_same && is_receiver {
                carrier = Some((earlier.offset, earlier.to));
                break;
            } else if is_receiver {
                // Rule radio.queue.order: A message does not overtake an earlier one for its receiver.
                carrier = None;
            } else if is_same {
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
    pub fn update(&mut self, of: &QueuedMessage) {
        if let Some(head) = self.bytes.get_mut(of.offset..).and_then(<[u8]>::first_chunk_mut) {
            of.write(head);
        }
    }

    pub fn remove(&mut self, of: &QueuedMessage) {
        let len = HEADER_BYTES + of.len();
        if let Some(rest) = self.bytes.get_mut(of.offset..self.used).filter(|rest| rest.len() >= len) {
            rest.copy_within(len.., 0);
            self.used -= len;
        }
    }
}

impl QueuedMessage {
    fn write(&self, head: &mut [u8; HEADER_BYTES]) {
        let begun = if self.is_started { STARTED_FLAG } else { 0 };
        let [low, high] = self.len.to_le_bytes();
        let (several, to) = self.to.encode();
        head[..3].copy_from_slice(&[low, high, self.kind.bits() | several | begun]);
        head[3..11].copy_from_slice(&to.to_le_bytes());
        head[11..].copy_from_slice(&self.expires_at.to_le_bytes());
    }

    fn read(offset: usize, bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let (&[low, high, what], rest) = bytes.split_first_chunk()?;
        let (&to, rest) = rest.split_first_chunk()?;
        let (&end, _) = rest.split_first_chunk()?;
        Some(Self {
            offset,
            len: u16::from_le_bytes([low, high]),
            kind: MessageKind::from_bits(what)?,
            is_started: what & STARTED_FLAG != 0,
            to: Receivers::decode(what, u64::from_le_bytes(to)),
            expires_at: u64::from_le_bytes(end),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quickcheck::quickcheck;
    use std::vec::Vec;

    fn add(queue: &mut SendQueue<128>, to: u64, message: &[u8]) -> Result<QueuedMessage, EnqueueError> {
        queue.push((Receivers::Several(to), MessageKind::Request, to), 60, |room| room.put(message))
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
