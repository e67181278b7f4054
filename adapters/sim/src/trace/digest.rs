//! The hash of a run.

use super::{Happening, Recorder};
use quorate::Snapshot;
use quorate::codec::{BufferFull, Sink};

/// Hash and number of the steps, and their events if the run is recorded.
#[derive(Default)]
pub struct Trace {
    digest: u64,
    steps: u64,
    pub(crate) recorder: Option<Box<Recorder>>,
}

impl Trace {
    /// Starts the next step.
    pub(crate) fn step(&mut self, now: u64) {
        self.steps += 1;
        self.mix(now);
        let steps = self.steps;
        self.record(|recorder| recorder.at(steps, now));
    }

    pub(crate) const fn steps(&self) -> u64 {
        self.steps
    }

    /// The hash of all steps, messages and records so far.
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Adds a number to the hash: the step of FxHash, with a rotation of 23 bits.
    pub const fn mix(&mut self, number: u64) {
        self.digest = (self.digest.rotate_left(23) ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    /// Adds bytes to the digest.
    pub fn mix_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        words.iter().for_each(|word| self.mix(u64::from_le_bytes(*word)));
        rest.iter().for_each(|&byte| self.mix(byte.into()));
    }

    /// Calls a function only if the run is recorded.
    #[inline]
    pub fn record(&mut self, record: impl FnOnce(&mut Recorder)) {
        #[cold]
        #[inline(never)]
        fn call(recorder: &mut Recorder, record: impl FnOnce(&mut Recorder)) {
            record(recorder);
        }
        if let Some(recorder) = &mut self.recorder {
            call(recorder, record);
        }
    }

    /// Records an event of the node at this index.
    #[inline]
    pub fn note(&mut self, node: usize, what: impl FnOnce() -> Happening) {
        self.record(|recorder| recorder.push(node as u8 + 1, what()));
    }

    /// Records a fault of the node at this index, or of the world.
    pub(crate) fn fault(&mut self, node: Option<usize>, text: impl FnOnce() -> String) {
        let node = node.map_or(0, |node| node as u8 + 1);
        self.record(|recorder| recorder.push(node, Happening::Fault { text: text() }));
    }
}

/// Adds encoded bytes to the hash. Equal items are encoded in equal pieces, so their hashes are equal.
impl Sink for Trace {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.mix_bytes(bytes);
        Ok(())
    }
}

/// Hash of the state that a snapshot contains.
pub fn hash_snapshot(snapshot: &(impl Snapshot + ?Sized)) -> u64 {
    let (mut bytes, mut hash) = (Vec::with_capacity(4_096), Trace::default());
    snapshot.write(&mut bytes).expect("a vector is never full");
    hash.mix_bytes(&bytes);
    hash.digest()
}
