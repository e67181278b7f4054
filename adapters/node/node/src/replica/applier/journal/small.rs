//! The small replies of a journal. A full table of idempotency keys has millions of them, so they are packed
//! into blocks, in which a reply takes about ten bytes besides its own. Copies share their blocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate::{CommandIndex, codec};

use super::{CachedReply, HAS_SPACE};
use crate::replica::types::parcel::{Label, Parcel};

/// The most replies in a block, and the most labels.
const BLOCK_ROWS: usize = 128;

#[derive(Clone, Default)]
pub(super) struct SmallReplies {
    /// The key of a block is above the indexes in earlier blocks, and not above its own.
    blocks: BTreeMap<CommandIndex, Arc<Block>>,
    /// The index of the last reply that was added.
    last: CommandIndex,
}

#[derive(Clone, Default)]
struct Block {
    /// Sorted by index.
    rows: Vec<Row>,
    /// The different labels of the replies. `None` stands for an error.
    labels: Vec<Option<Label>>,
    /// The bytes of each parcel, or the encoding of each error.
    bytes: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Row {
    /// The index is big-endian. As a number, its alignment would make a row 60 % larger.
    index: [u8; 8],
    /// A position in [`Block::labels`].
    label: u8,
    len: u8,
}

/// A reply as a block stores it.
#[derive(Clone, Copy)]
struct Packed<'b> {
    index: CommandIndex,
    label: Option<Label>,
    bytes: &'b [u8],
}

impl SmallReplies {
    /// Returns true if a reply with this index can be added. Replies are added in the order of the log.
    pub(super) fn accepts(&self, index: CommandIndex) -> bool {
        index > self.last
    }

    pub(super) fn push(&mut self, index: CommandIndex, reply: &CachedReply) {
        assert!(self.accepts(index), "the indexes rise");
        self.last = index;

        let mut encoded_error = Vec::new();
        let packed = match reply {
            Ok(Parcel { label, bytes }) => Packed { index, label: Some(*label), bytes },
            Err(error) => {
                codec::encode(error, &mut encoded_error).expect(HAS_SPACE);
                Packed { index, label: None, bytes: &encoded_error }
            }
        };

        if let Some(block) = self.blocks.values_mut().next_back().map(Arc::make_mut) {
            if block.rows.len() < BLOCK_ROWS && block.labels.len() < BLOCK_ROWS {
                return block.push(packed);
            }
            block.bytes.shrink_to_fit();
        }
        self.blocks.insert(index, Arc::new(Block::from_iter([packed])));
    }

    pub(super) fn get(&self, index: CommandIndex) -> Option<CachedReply> {
        let (_, block) = self.blocks.range(..=index).next_back()?;
        block.iter().find(|packed| packed.index == index).map(Packed::unpack)
    }

    /// Removes a reply, and returns its size.
    pub(super) fn remove(&mut self, index: CommandIndex) -> Option<usize> {
        let (&key, block) = self.blocks.range_mut(..=index).next_back()?;
        let position = block.rows.binary_search_by_key(&index, Row::index).ok()?;
        let size_bytes = Arc::make_mut(block).remove(position);

        // Without merges, one long-lived reply among short-lived ones would keep a whole block.
        if block.rows.len() <= BLOCK_ROWS / 2 {
            self.merge_with_next(key);
            if let Some((&previous, _)) = self.blocks.range(..key).next_back() {
                self.merge_with_next(previous);
            }
        }
        Some(size_bytes)
    }

    /// Merges the block at `key` with the next one, if they fill at most half of a block together.
    fn merge_with_next(&mut self, key: CommandIndex) {
        let mut blocks = self.blocks.range(key..);
        let (Some((_, block)), Some((&next_key, next))) = (blocks.next(), blocks.next()) else { return };
        if block.rows.len() + next.rows.len() <= BLOCK_ROWS / 2 {
            let merged = Arc::new(block.iter().chain(next.iter()).collect());
            self.blocks.insert(key, merged);
            self.blocks.remove(&next_key);
        }
    }

    /// The replies in the order of their indexes.
    pub(super) fn iter(&self) -> impl Iterator<Item = (CommandIndex, CachedReply)> {
        self.blocks.values().flat_map(|block| block.iter()).map(|packed| (packed.index, packed.unpack()))
    }
}

impl Block {
    fn push(&mut self, Packed { index, label, bytes }: Packed<'_>) {
        let position = self.labels.iter().position(|known| *known == label).unwrap_or(self.labels.len());
        if position == self.labels.len() {
            self.labels.push(label);
        }

        self.rows.push(Row {
            index: index.get().to_be_bytes(),
            label: position.try_into().expect("a block has few labels"),
            len: bytes.len().try_into().expect("the reply is small"),
        });
        self.bytes.extend_from_slice(bytes);
    }

    /// Removes the reply at a position, and returns its size.
    fn remove(&mut self, position: usize) -> usize {
        let start: usize = self.rows[..position].iter().map(|row| usize::from(row.len)).sum();
        let len = usize::from(self.rows.remove(position).len);
        self.bytes.drain(start..start + len);
        len
    }

    fn iter(&self) -> impl Iterator<Item = Packed<'_>> {
        let mut rest = &self.bytes[..];
        self.rows.iter().map(move |row| Packed {
            index: row.index(),
            label: self.labels[usize::from(row.label)],
            bytes: rest.split_off(..usize::from(row.len)).expect("each row has its bytes"),
        })
    }
}

impl<'b> FromIterator<Packed<'b>> for Block {
    fn from_iter<I: IntoIterator<Item = Packed<'b>>>(replies: I) -> Self {
        let mut block = Self::default();
        for packed in replies {
            block.push(packed);
        }
        block
    }
}

impl Row {
    const fn index(&self) -> CommandIndex {
        CommandIndex::new(u64::from_be_bytes(self.index))
    }
}

impl Packed<'_> {
    fn unpack(self) -> CachedReply {
        match self.label {
            Some(label) => Ok(Parcel { label, bytes: Bytes::copy_from_slice(self.bytes) }),
            None => Err(codec::decode_exact(self.bytes).expect("this node has encoded the error")),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate::Rng;

    use super::*;
    use crate::error::{Error, ErrorKind};

    fn reply(index: u64) -> CachedReply {
        let label = Label { release: 1, fingerprint: index % 300 };
        let parcel = Parcel { label, bytes: vec![index as u8; index as usize % 65].into() };
        if index.is_multiple_of(7) { Err(Error::new(ErrorKind::Refused, index)) } else { Ok(parcel) }
    }

    fn has_replies(replies: &SmallReplies, indexes: &[u64]) -> bool {
        let expected = indexes.iter().map(|&index| (CommandIndex::new(index), reply(index)));
        format!("{:?}", Vec::from_iter(replies.iter())) == format!("{:?}", Vec::from_iter(expected))
    }

    #[test]
    fn replies_outlast_the_removal_of_others_in_few_blocks() {
        let mut rng = Rng::new(1);
        let mut replies = SmallReplies::default();
        let mut indexes = Vec::new();
        for round in 0..4 {
            for index in round * 1_000 + 1..=(round + 1) * 1_000 {
                replies.push(CommandIndex::new(index), &reply(index));
                indexes.push(index);
            }
            let copy = replies.clone();
            let copied_indexes = indexes.clone();

            for _ in 0..950 {
                let index = indexes.remove(rng.below(indexes.len() as u64) as usize);
                let at = CommandIndex::new(index);
                assert_eq!(format!("{:?}", replies.get(at)), format!("{:?}", Some(reply(index))));
                assert!(replies.remove(at).is_some());
                assert!(replies.get(at).is_none() && replies.remove(at).is_none());
            }
            assert!(has_replies(&replies, &indexes) && has_replies(&copy, &copied_indexes));
            assert!(replies.blocks.len() <= 1 + indexes.len() / (BLOCK_ROWS / 4));
        }
    }
}
