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

    /// Removes the replies with these rising indexes, in one pass over each block. Returns their number and
    /// their size.
    pub(super) fn remove(&mut self, mut indexes: &[CommandIndex]) -> (usize, usize) {
        let mut count = 0;
        let mut size_bytes = 0;
        while let [first, rest @ ..] = indexes {
            let Some((&key, block)) = self.blocks.range_mut(..=*first).next_back() else {
                indexes = rest;
                continue;
            };
            let last = block.rows.last().map_or(*first, Row::index);
            let (in_block, later) = indexes.split_at(1 + rest.partition_point(|index| *index <= last));
            indexes = later;

            let block = Arc::make_mut(block);
            let (rows_before, bytes_before) = (block.rows.len(), block.bytes.len());
            block.remove(in_block);
            count += rows_before - block.rows.len();
            size_bytes += bytes_before - block.bytes.len();

            // Without merges, one long-lived reply among short-lived ones would keep a whole block.
            if block.rows.len() <= BLOCK_ROWS / 2 {
                self.merge_with_next(key);
                if let Some((&previous, _)) = self.blocks.range(..key).next_back() {
                    self.merge_with_next(previous);
                }
            }
        }
        (count, size_bytes)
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

    /// Removes the replies with these rising indexes.
    fn remove(&mut self, mut indexes: &[CommandIndex]) {
        let mut read_bytes = 0;
        let mut kept_bytes = 0;
        self.rows.retain(|row| {
            let reply = read_bytes..read_bytes + usize::from(row.len);
            read_bytes = reply.end;

            let passed_count = indexes.iter().take_while(|index| **index < row.index()).count();
            indexes = &indexes[passed_count..];
            let is_kept = indexes.first() != Some(&row.index());
            if is_kept {
                self.bytes.copy_within(reply, kept_bytes);
                kept_bytes += usize::from(row.len);
            }
            is_kept
        });
        self.bytes.truncate(kept_bytes);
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
    fn one_call_removes_replies_of_several_blocks() {
        let mut replies = SmallReplies::default();
        for index in (10..1_000).step_by(2) {
            replies.push(CommandIndex::new(index), &reply(index));
        }

        let removed = Vec::from_iter((0..2_000).step_by(3).map(CommandIndex::new));
        assert_eq!(replies.remove(&removed).0, 165);
        assert!(has_replies(&replies, &Vec::from_iter((10..1_000).step_by(2).filter(|index| index % 3 > 0))));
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
                assert_eq!(replies.remove(&[at]).0, 1);
                assert!(replies.get(at).is_none() && replies.remove(&[at]) == (0, 0));
            }
            assert!(has_replies(&replies, &indexes) && has_replies(&copy, &copied_indexes));
            assert!(replies.blocks.len() <= 1 + indexes.len() / (BLOCK_ROWS / 4));
        }
    }
}
