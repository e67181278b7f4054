//! The trace of a run: a hash to compare runs, and a text for people.

use quorate::Snapshot;
use quorate::codec::{BufferFull, Sink};
use std::io::Write;

/// Hash and number of the steps, and an optional sink for the text.
#[derive(Default)]
pub(crate) struct Trace {
    digest: u64,
    steps: u64,
    sink: Option<Box<dyn Write + Send>>,
}

impl Trace {
    pub(crate) fn set_sink(&mut self, sink: Box<dyn Write + Send>) {
        self.sink = Some(sink);
    }

    /// Starts the next step.
    pub(crate) const fn step(&mut self, now: u64) {
        self.steps += 1;
        self.mix(now);
    }

    pub(crate) const fn steps(&self) -> u64 {
        self.steps
    }

    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }

    /// Adds a number to the hash: the step of FxHash, with a rotation of 23 bits.
    pub(crate) const fn mix(&mut self, number: u64) {
        self.digest = (self.digest.rotate_left(23) ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    pub(crate) fn mix_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        words.iter().for_each(|word| self.mix(u64::from_le_bytes(*word)));
        rest.iter().for_each(|&byte| self.mix(byte.into()));
    }

    /// Writes a line to the sink. Without a sink, `line` is not called. Errors of the sink are ignored.
    pub(crate) fn log(&mut self, now_micros: u64, line: impl FnOnce() -> String) {
        if let Some(sink) = &mut self.sink {
            let (seconds, micros) = (now_micros / 1_000_000, now_micros % 1_000_000);
            let _ = writeln!(sink, "{} {seconds:>3}.{micros:06} {}", self.steps, line());
        }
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
pub(crate) fn hash_snapshot(snapshot: &(impl Snapshot + ?Sized)) -> u64 {
    let (mut bytes, mut hash) = (Vec::with_capacity(4_096), Trace::default());
    snapshot.write(&mut bytes).expect("a vector is never full");
    hash.mix_bytes(&bytes);
    hash.digest()
}
