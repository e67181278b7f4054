//! Values of keys.

use super::collection::{Hash, List, Page, PageRequest, Records, Set, SortedSet, Stream, put_part};
use super::limits::{COLLECTION_BYTES, VALUE_BYTES};
use super::{Blob, OperationError};
use crate::digest::Digester;
use alloc::vec::Vec;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// Type of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ValueKind {
    /// Bytes.
    #[default]
    String,
    /// A string with a fencing token. The key was created on the condition that it did not exist.
    FencedString,
    /// Fields with values.
    Hash,
    /// Elements in an order.
    List,
    /// Distinct members.
    Set,
    /// Distinct members, each with a score.
    SortedSet,
    /// Entries with rising IDs.
    Stream,
}

impl ValueKind {
    /// The name in the Redis protocol.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::String | Self::FencedString => "string",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }
}

/// Value of a key: a string or a collection. Clones share it.
#[derive(Clone, Debug)]
pub struct Value(pub(super) Content);

#[derive(Clone, Debug)]
pub(super) enum Content {
    String(Blob),
    FencedString(Blob),
    Hash(Hash),
    List(List),
    Set(Set),
    SortedSet(SortedSet),
    Stream(Stream),
}

impl Value {
    /// The kind, which [`WriteOperation::Restore`](super::WriteOperation::Restore) needs beside the encoded
    /// value.
    #[must_use]
    pub const fn kind(&self) -> ValueKind {
        match &self.0 {
            Content::String(_) => ValueKind::String,
            Content::FencedString(_) => ValueKind::FencedString,
            Content::Hash(_) => ValueKind::Hash,
            Content::List(_) => ValueKind::List,
            Content::Set(_) => ValueKind::Set,
            Content::SortedSet(_) => ValueKind::SortedSet,
            Content::Stream(_) => ValueKind::Stream,
        }
    }

    /// The bytes of a string; `None` for a collection.
    #[must_use]
    pub const fn string(&self) -> Option<&Blob> {
        match &self.0 {
            Content::String(bytes) | Content::FencedString(bytes) => Some(bytes),
            Content::Hash(_)
            | Content::List(_)
            | Content::Set(_)
            | Content::SortedSet(_)
            | Content::Stream(_) => None,
        }
    }

    /// Size of the [encoded](Self::encode) value.
    #[must_use]
    pub fn len(&self) -> usize {
        self.head().len() + self.parts().bytes()
    }

    /// Returns true for an empty string, and for a hash, list or set without elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes of a string, or the length-prefixed parts of a collection. Copies a collection.
    #[must_use]
    pub fn encode(&self) -> Blob {
        if let Some(bytes) = self.string() {
            return bytes.clone();
        }

        let mut encoded = Vec::with_capacity(self.len());
        encoded.extend_from_slice(self.head());
        for block in self.parts().blocks() {
            encoded.extend_from_slice(block);
        }
        encoded.into()
    }

    /// Encodes one chunk of a collection that is too large for one reply. The chunk is a valid value by
    /// itself, with the elements from `position` on. Also returns the next position, which is 0 at the end.
    #[must_use]
    pub fn encode_from(&self, position: usize) -> (Blob, usize) {
        /// Maximum size of a chunk, unless the chunk has only one element.
        const BYTES: usize = VALUE_BYTES / 2;

        // Position 0 is the head, which only a stream has. Position `n` is the element with index `n - 1`.
        let parts_per_element = if let Content::List(_) | Content::Set(_) = self.0 { 1 } else { 2 };
        let first_part = position.saturating_sub(1) * parts_per_element;
        let all_parts = self.parts();
        let mut parts = all_parts.range(first_part..usize::MAX).flatten();

        let head_bytes = if position == 0 { self.head().len() } else { 0 };
        let mut remaining_bytes = BYTES.saturating_sub(head_bytes);
        let mut elements = Vec::new();
        let mut element_count = 0;
        let is_complete = loop {
            let mut element = Vec::new();
            for part in parts.by_ref().take(parts_per_element) {
                put_part(&mut element, part);
            }
            if element.is_empty() {
                break true;
            }

            // An empty chunk accepts an element of any size, so that each call makes progress.
            let is_chunk_empty = head_bytes + elements.len() == 0;
            if element.len() > remaining_bytes && !is_chunk_empty {
                break false;
            }
            remaining_bytes = remaining_bytes.saturating_sub(element.len());
            elements.append(&mut element);
            element_count += 1;
        };

        let head = match &self.0 {
            Content::Stream(stream) => stream.head_at(first_part / parts_per_element + element_count),
            _ => self.head().to_vec(),
        };
        let next_position = if is_complete { 0 } else { position.max(1) + element_count };
        ([head, elements].concat().into(), next_position)
    }

    /// Returns one page of a hash, set or sorted set, in a time that depends on the size of the page.
    ///
    /// # Errors
    /// The value is not of this `kind`, or names with one hash exceed the size of a reply.
    pub fn scan(&self, kind: ValueKind, request: PageRequest<'_>) -> Result<Page, OperationError> {
        match (&self.0, kind) {
            (Content::Hash(hash), ValueKind::Hash) => hash.scan(request),
            (Content::Set(set), ValueKind::Set) => set.scan(request),
            (Content::SortedSet(set), ValueKind::SortedSet) => set.scan(request),
            _ => Err(OperationError::WrongType),
        }
    }

    /// Returns `None` if the bytes are too large, or are not a value of this kind.
    pub(super) fn decode(kind: ValueKind, encoded: &Blob) -> Option<Self> {
        let content = match kind {
            ValueKind::String | ValueKind::FencedString => {
                let content = if kind == ValueKind::String { Content::String } else { Content::FencedString };
                return (encoded.len() <= VALUE_BYTES).then(|| Self(content(encoded.clone())));
            }
            ValueKind::Hash => Content::Hash(Hash::decode(encoded)?),
            ValueKind::List => Content::List(List::decode(encoded)?),
            ValueKind::Set => Content::Set(Set::decode(encoded)?),
            ValueKind::SortedSet => Content::SortedSet(SortedSet::decode(encoded)?),
            ValueKind::Stream => Content::Stream(Stream::decode(encoded)?),
        };
        (1..=COLLECTION_BYTES).contains(&encoded.len()).then_some(Self(content))
    }

    /// Decodes bytes that a client has sent. Returns `None` if no commands could have built such a value.
    #[must_use]
    pub fn from_dump(kind: ValueKind, encoded: &Blob) -> Option<Self> {
        Self::decode(kind, encoded).filter(Self::is_ordered)
    }

    /// Returns false for a stream whose IDs do not rise.
    fn is_ordered(&self) -> bool {
        if let Content::Stream(stream) = &self.0 { stream.is_ordered() } else { true }
    }

    /// The bytes that precede the entries of a stream, or all bytes of a string.
    pub(super) fn head(&self) -> &[u8] {
        match &self.0 {
            Content::String(bytes) | Content::FencedString(bytes) => bytes,
            Content::Stream(stream) => stream.head(),
            Content::Hash(_) | Content::List(_) | Content::Set(_) | Content::SortedSet(_) => &[],
        }
    }

    /// The parts of a collection, after its head.
    fn parts(&self) -> Records<1> {
        match &self.0 {
            Content::String(_) | Content::FencedString(_) => Records::default(),
            Content::Hash(hash) => hash.parts(),
            Content::List(list) => list.parts(),
            Content::Set(set) => set.parts(),
            Content::SortedSet(set) => set.parts(),
            Content::Stream(stream) => stream.parts(),
        }
    }

    /// Digests the value. In a large collection, only the range of parts that `round` selects is digested.
    pub(super) fn digest(&self, digester: Digester, round: u64) -> Digester {
        /// Maximum number of parts that are digested at a time.
        const PARTS: usize = 4096;

        let parts = self.parts();
        let digester = digester.bytes(self.head());
        let start = if parts.len() <= PARTS { 0 } else { (round as usize).wrapping_mul(PARTS) % parts.len() };
        parts.range(start..start + PARTS).fold(digester, |digester, [part]| digester.bytes(part))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.kind() == other.kind() && self.head() == other.head() && self.parts().is_same(&other.parts())
    }
}

impl Eq for Value {}

impl From<Blob> for Value {
    fn from(bytes: Blob) -> Self {
        Self(Content::String(bytes))
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Blob::from(text).into()
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.encode(), self.kind()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (encoded, kind) = <(Blob, ValueKind)>::deserialize(deserializer)?;
        Self::decode(kind, &encoded).ok_or_else(|| D::Error::custom(OperationError::Malformed))
    }
}
