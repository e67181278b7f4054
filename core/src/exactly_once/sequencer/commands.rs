//! Runs that share a log entry.

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::run::commands_in;
use super::{Fence, Operation, Run};
use crate::codec::{decode, encode};
use crate::exactly_once::{CommandId, KeyLimits, Whole};

/// A batch of runs of one version. The runs are packed into one byte array, so the log copies, checks and
/// measures them as it does a single command.
///
/// ```
/// use quorate::exactly_once::KeyLimits;
/// use quorate::exactly_once::sequencer::{Commands, Encoded, Packing, Run};
///
/// let run = |version| Run::from(Encoded { version, bytes: "add 5".into(), id: None, fence: None });
/// let operation = Commands::pack(Packing::Runs, &[run(1), run(1), run(2)], 100, KeyLimits::default());
/// assert_eq!(operation.commands().map(Commands::count), Some(2));
/// ```
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Commands {
    version: u8,
    count: u16,
    packed: Bytes,
    /// The limits of the node that has accepted the commands. `None` if no command has a key.
    key_limits: Option<Box<KeyLimits>>,
}

/// How a batch stores its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// Each command is a run of its own, as the first level demands.
    Singles,
    /// The runs stay whole. Needs [`Level::RUNS`](crate::cluster::Level::RUNS).
    Runs,
}

/// A run within its batch.
#[derive(Deserialize)]
pub(super) struct Unpacked<'b> {
    /// The packed commands of the run. At the first level, the encoding of its only command.
    pub(super) bytes: &'b [u8],
    pub(super) id: Option<CommandId>,
    pub(super) fence: Option<Box<Fence>>,
}

impl Commands {
    /// The most commands in a batch.
    pub const MAX_COUNT: u16 = 1024;
    /// A batch takes no command that would end beyond this many bytes, unless that is its first.
    pub const MAX_BYTES: usize = 128 << 10;

    /// Packs up to `max_count` commands from the front of a queue, as long as they fit and have the same
    /// version. The first command always fits, and the last run may be packed in part.
    pub fn pack<'r>(
        packing: Packing,
        queue: impl IntoIterator<Item = &'r Run>,
        max_count: usize,
        key_limits: KeyLimits,
    ) -> Operation {
        let mut queue = queue.into_iter().peekable();
        let version = queue.peek().map_or(1, |first| first.version);
        let max_count = max_count.clamp(1, Self::MAX_COUNT.into());

        let mut packed = Vec::new();
        let mut count = 0;
        let mut has_keys = false;
        for run in queue {
            // Rule sequencer.batch.size: A large command does not make its neighbours too large for the log.
            let free_bytes = Self::MAX_BYTES.saturating_sub(packed.len());
            let (run_count, bytes) = match run.prefix(max_count - count, free_bytes) {
                (0, _) if count == 0 => run.prefix(1, usize::MAX),
                prefix => prefix,
            };
            // Rule sequencer.batch.version: The commands of a batch need the same version, so that the log
            // accepts or refuses each of them as it would alone.
            let has_version = run.version == version;
            if run_count == 0 || !has_version {
                break;
            }

            put_run(packing, run, bytes, &mut packed);
            count += run_count;
            has_keys |= run.key().is_some();
            if run_count < run.count() {
                break;
            }
        }

        // The log keeps the buffer, and counts only its length.
        packed.shrink_to_fit();
        let count = count.try_into().unwrap_or(Self::MAX_COUNT);
        let key_limits = has_keys.then(|| Box::new(key_limits));
        let batch = Self { version, count, packed: packed.into(), key_limits };
        match packing {
            Packing::Singles => Operation::CommandsSharingTicks(batch),
            Packing::Runs => Operation::Runs(batch),
        }
    }

    /// The first version of the application that knows the commands.
    pub const fn version(&self) -> u8 {
        self.version
    }

    /// The number of commands, up to [`MAX_COUNT`](Self::MAX_COUNT).
    pub fn count(&self) -> usize {
        self.count.min(Self::MAX_COUNT).into()
    }

    pub(super) fn key_limits(&self) -> KeyLimits {
        self.key_limits.as_deref().copied().unwrap_or_default()
    }

    /// The runs in their order. A malformed batch ends early, at the same run on all nodes.
    pub(super) fn unpack(&self) -> impl Iterator<Item = Unpacked<'_>> {
        let mut unread = &*self.packed;
        (0..self.count()).map_while(move |_| decode(&mut unread).ok())
    }

    /// The encoding of one of these commands, without a copy.
    pub(super) fn share(&self, command: &[u8]) -> Bytes {
        self.packed.slice_ref(command)
    }
}

/// Appends the first commands of a run, which have these packed `bytes`.
fn put_run(packing: Packing, run: &Run, bytes: &[u8], packed: &mut Vec<u8>) {
    /// The usual size of the fields around the commands.
    const FIELD_BYTES: usize = 64;

    packed.reserve(bytes.len() + FIELD_BYTES);
    let mut put = |bytes, id: &Option<Box<CommandId>>| {
        let is_encoded = encode(&(Whole(bytes), id, &run.fence), packed).is_ok();
        assert!(is_encoded, "a vector is never full");
    };
    if packing == Packing::Runs {
        return put(bytes, &run.id);
    }

    let mut id = run.id.clone();
    for command in commands_in(bytes) {
        put(command, &id);
        if let Some(id) = &mut id {
            id.advance(1);
        }
    }
}
