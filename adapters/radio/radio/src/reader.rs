//! Linearizable reads of the state and of the members, which write nothing.
//!
//! The leader answers once a quorum has confirmed it after the invitation of the read (thesis 6.4). It keeps
//! no copy for a reader. It encodes its present state for each request, and sends one chunk with the digest
//! of the whole. The reader cycles through the chunks until its bytes have the digest of the latest answer.
//! So a read of several chunks also ends while commands keep changing one of them.

use crate::config::MAX_MEMBERS;
use crate::frame::put_numbers;
use crate::{CommandError, Request, Response};
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{Application, Position, SnapshotId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A chunk of this length fits into one authenticated frame.
const CHUNK_BYTES: usize = 56;
/// A reader gives up after it has read each chunk this often.
const MAX_PASSES: usize = 8;

/// What a [`Reader`] reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// The state of the application.
    State,
    /// A [`MemberStatus`] for each member.
    Members,
}

/// A member, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[non_exhaustive]
pub struct MemberStatus {
    /// The ID of the board.
    pub id: u64,
    /// True for the member that has answered.
    pub is_leader: bool,
    /// False for a learner, and for a board that is joining or leaving.
    pub is_voter: bool,
    /// The leader has heard from the member within the last 7 to 14 heartbeats.
    pub is_responsive: bool,
}

impl MemberStatus {
    /// Encodes the status as serde would, in less code.
    pub(crate) fn put(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&self.id, sink)?;
        sink.put(&[self.is_leader.into(), self.is_voter.into(), self.is_responsive.into()])
    }
}

/// The members of a cluster.
pub type Members = heapless::Vec<MemberStatus, MAX_MEMBERS>;

/// The length and the digest of an encoded [`Subject`], and a part of it. Only a [`Reader`] decodes them, so
/// a firmware that never reads has no code for that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk(heapless::Vec<u8, { 16 + CHUNK_BYTES }>);

impl Chunk {
    /// The chunk of `whole` that answers a reader's request with this number.
    pub(crate) fn of(whole: &[u8], number: u32) -> Result<Self, BufferFull> {
        let rest = whole.get(offset(number, whole.len())..).unwrap_or_default();

        let mut chunk = heapless::Vec::new();
        put_numbers(&[whole.len() as u64, digest(whole)], &mut chunk)?;
        chunk.put(rest.get(..CHUNK_BYTES).unwrap_or(rest))?;
        Ok(Self(chunk))
    }
}

impl Serialize for Chunk {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Chunk {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = <&[u8]>::deserialize(deserializer)?;
        let mut chunk = heapless::Vec::new();
        chunk.put(bytes).map_err(serde::de::Error::custom)?;
        Ok(Self(chunk))
    }
}

/// One read. Pass each [`request`](Self::request) to a [`Client`](crate::Client) or a
/// [`Member`](crate::Member), and its response to [`on_response`](Self::on_response).
#[derive(Debug)]
pub struct Reader<'b> {
    subject: Subject,
    buffer: &'b mut [u8],
    responses: u32,
    /// The length of the subject, once the buffer holds all of it.
    complete_bytes: Option<usize>,
}

impl<'b> Reader<'b> {
    /// The length of a buffer for [`Subject::Members`].
    pub const MEMBERS_BYTES: usize = MAX_MEMBERS * 8;

    /// Starts a read. For a state, the buffer needs [`STATE_BYTES`](quorate::Bounded::STATE_BYTES).
    pub const fn new(subject: Subject, buffer: &'b mut [u8]) -> Self {
        Self { subject, buffer, responses: 0, complete_bytes: None }
    }

    /// The next request; `None` once the read is complete.
    #[must_use]
    pub fn request<C>(&self) -> Option<Request<C>> {
        self.complete_bytes
            .is_none()
            .then_some(Request::Read { subject: self.subject, number: self.responses })
    }

    /// Handles the response to the last request.
    ///
    /// # Errors
    /// The request has failed. [`Busy`](CommandError::Busy) if the state changes faster than it can be read,
    /// and [`Unreadable`](CommandError::Unreadable) if it exceeds the buffer.
    pub fn on_response<R>(&mut self, response: Response<R>) -> Result<(), CommandError> {
        let Response::Chunk(chunk) = response else { return Err(response.error()) };
        let mut bytes = chunk.0.as_slice();
        let (total_bytes, expected): (usize, u64) =
            codec::decode(&mut bytes).map_err(|_| CommandError::Unreadable)?;
        let whole = self.buffer.get_mut(..total_bytes).ok_or(CommandError::Unreadable)?;

        let start = offset(self.responses, total_bytes);
        let part = whole.get_mut(start..start + bytes.len()).ok_or(CommandError::Unreadable)?;
        part.copy_from_slice(bytes);
        self.responses += 1;

        // A read does not mix the chunks of different states.
        if digest(whole) == expected {
            self.complete_bytes = Some(total_bytes);
        } else if self.responses as usize >= MAX_PASSES * chunk_count(total_bytes) {
            return Err(CommandError::Busy);
        }
        Ok(())
    }

    /// Decodes the result of a complete read of [`Subject::State`].
    ///
    /// # Errors
    /// [`Unreadable`](CommandError::Unreadable): the bytes are no such state.
    pub fn into_state<A: Application>(self) -> Result<A, CommandError> {
        self.bytes().and_then(A::restore).map_err(|_| CommandError::Unreadable)
    }

    /// Decodes the result of a complete read of [`Subject::Members`].
    ///
    /// # Errors
    /// [`Unreadable`](CommandError::Unreadable): the bytes are no list of members.
    pub fn into_members(self) -> Result<Members, CommandError> {
        self.bytes().and_then(decode_members).map_err(|_| CommandError::Unreadable)
    }

    fn bytes(&self) -> Result<&[u8], Malformed> {
        self.complete_bytes.and_then(|len| self.buffer.get(..len)).ok_or(Malformed::Content)
    }
}

fn decode_members(mut bytes: &[u8]) -> Result<Members, Malformed> {
    let mut members = Members::new();
    while !bytes.is_empty() {
        members.push(codec::decode(&mut bytes)?).map_err(|_| Malformed::Content)?;
    }
    Ok(members)
}

fn chunk_count(total_bytes: usize) -> usize {
    total_bytes.div_ceil(CHUNK_BYTES).max(1)
}

/// The start of the chunk that answers the request with this number.
fn offset(number: u32, total_bytes: usize) -> usize {
    number as usize % chunk_count(total_bytes) * CHUNK_BYTES
}

fn digest(bytes: &[u8]) -> u64 {
    SnapshotId::of(Position::ORIGIN, bytes).digest
}
