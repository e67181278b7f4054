//! Persist before send, checked by the compiler.
//!
//! A machine must not send a vote or an acknowledgement before the record behind it is durable. Here a
//! [`Write`] comes only from `poll`, and consuming it is the only way to a [`Receipt`]. A message that
//! depends on a write is kept as a [`Gated`] value, and [`Ledger::open`] is the only access to it: it returns
//! the message once the receipt has come back.
//!
//! Changes are counted in *epochs*. A change belongs to the current epoch. The write that leaves nothing
//! unsaved ends the current epoch and carries its number. An earlier write carries the number of the previous
//! epoch. So a receipt covers an epoch as a whole. If an entry is overwritten while its write is in flight,
//! the late receipt does not cover the replacement, which belongs to a later epoch.
//!
//! Misuse does not compile. A driver cannot create a receipt:
//!
//! ```compile_fail,E0451
//! let receipt = quorate::Receipt { epoch: Default::default(), incarnation: 0 };
//! ```
//!
//! nor copy one:
//!
//! ```compile_fail,E0382
//! fn twice(receipt: quorate::Receipt) -> (quorate::Receipt, quorate::Receipt) {
//!     (receipt, receipt)
//! }
//! ```
//!
//! ```compile_fail,E0308
//! fn twice(receipt: &quorate::Receipt) -> quorate::Receipt {
//!     receipt.clone()
//! }
//! ```
//!
//! A write can be consumed once, and so can a pending write:
//!
//! ```compile_fail,E0382
//! fn save(write: quorate::Write<u32>) {
//!     let receipt = write.commit(|_| Ok::<_, ()>(()));
//!     let (record, pending) = write.split();
//! }
//! ```
//!
//! ```compile_fail,E0382
//! fn claim(pending: quorate::Pending) {
//!     let receipt = pending.assert_durable();
//!     let again = pending.assert_durable();
//! }
//! ```
//!
//! Only a ledger creates writes:
//!
//! ```compile_fail,E0451
//! fn forge(pending: quorate::Pending) -> quorate::Write<u32> {
//!     quorate::Write { record: 7, pending }
//! }
//! ```
//!
//! and a gated value is private:
//!
//! ```compile_fail,E0616
//! let ledger = quorate::machine::durable::Ledger::new(1);
//! let vote = ledger.gate("granted");
//! let early = vote.value;
//! ```

pub use crate::id::Epoch;

/// A record to make durable, and its pending receipt.
#[derive(Debug)]
#[must_use = "messages that depend on this write are not sent before its receipt returns"]
pub struct Write<R> {
    record: R,
    pending: Pending,
}

/// A write that was issued and may not be durable yet.
#[derive(Debug)]
#[must_use = "messages that depend on this write are not sent before its receipt returns"]
pub struct Pending {
    epoch: Epoch,
    incarnation: u64,
}

/// Proof that a write and all earlier writes of the same machine are durable.
#[derive(Debug)]
#[must_use = "return it to the machine as `Input::Saved`"]
pub struct Receipt {
    epoch: Epoch,
    incarnation: u64,
}

impl<R> Write<R> {
    /// Writes the record with `save`, which returns once it is durable.
    ///
    /// # Errors
    /// The error of `save`. The write is lost: drop the machine and restore it from its records.
    pub fn commit<E>(self, save: impl FnOnce(R) -> Result<(), E>) -> Result<Receipt, E> {
        save(self.record)?;
        Ok(self.pending.assert_durable())
    }

    /// Splits the write into its record and its pending receipt, for asynchronous storage. Keep the
    /// [`Pending`] until the record is durable.
    pub fn split(self) -> (R, Pending) {
        (self.record, self.pending)
    }

    /// Borrows the record, for example to find its size. Borrowing yields no receipt.
    pub const fn record(&self) -> &R {
        &self.record
    }

    /// Converts the record, for machines that contain others.
    pub fn map<T>(self, convert: impl FnOnce(R) -> T) -> Write<T> {
        Write { record: convert(self.record), pending: self.pending }
    }
}

impl Pending {
    /// Turns the pending write into its receipt. The caller guarantees that this write and all earlier writes
    /// of the machine survive a crash.
    pub const fn assert_durable(self) -> Receipt {
        Receipt { epoch: self.epoch, incarnation: self.incarnation }
    }

    /// Returns true if both writes belong to the same run of the same machine, so that they can be
    /// [merged](Self::merge).
    pub const fn is_same_incarnation(&self, other: &Self) -> bool {
        self.incarnation == other.incarnation
    }

    /// Returns the later of two pending writes. Its receipt covers both.
    ///
    /// # Panics
    /// If the writes belong to different machines, or to different runs of one.
    pub fn merge(self, other: Self) -> Self {
        assert!(self.is_same_incarnation(&other), "pending writes of two machines cannot be merged");
        if other.epoch >= self.epoch { other } else { self }
    }
}

impl Receipt {
    /// The run of the machine that issued the write.
    pub(crate) const fn incarnation(&self) -> u64 {
        self.incarnation
    }
}

/// A value that is accessible only once all changes it depends on are durable.
///
/// ```
/// let mut ledger = quorate::machine::durable::Ledger::new(1);
/// ledger.stage();
/// let vote = ledger.gate("granted");
/// assert_eq!(ledger.open(&vote), None);
/// let write = ledger.write("a record", true);
/// let receipt = write.commit(|_record| Ok::<_, ()>(()))?;
/// ledger.accept(receipt);
/// assert_eq!(ledger.open(&vote), Some(&"granted"));
/// # Ok::<(), ()>(())
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Gated<T> {
    value: T,
    epoch: Epoch,
}

/// Tracks which changes of a machine are staged, written and durable.
#[derive(Debug)]
pub struct Ledger {
    incarnation: u64,
    issued_epoch: Epoch,
    durable_epoch: Epoch,
    unsaved: bool,
    /// The number of ignored receipts: those of other machines, and of earlier runs of this one.
    foreign: u64,
}

impl Ledger {
    /// Creates the ledger for one run of a machine. `incarnation` must differ between machines and between
    /// runs.
    pub const fn new(incarnation: u64) -> Self {
        Self { incarnation, issued_epoch: Epoch(0), durable_epoch: Epoch(0), unsaved: false, foreign: 0 }
    }

    /// Records that a change needs saving. Returns its epoch.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub const fn stage(&mut self) -> Epoch {
        self.unsaved = true;
        self.epoch()
    }

    /// The epoch that covers all changes so far.
    pub const fn epoch(&self) -> Epoch {
        if self.unsaved { Epoch(self.issued_epoch.0 + 1) } else { self.issued_epoch }
    }

    /// The number of this run of the machine.
    pub(crate) const fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns true if a change was staged after the last write that ended an epoch.
    pub const fn has_unsaved(&self) -> bool {
        self.unsaved
    }

    /// Issues the write of a record. `closes_epoch` states that no staged change remains unsaved after it.
    pub const fn write<R>(&mut self, record: R, closes_epoch: bool) -> Write<R> {
        // Rule durable.epoch: Only a write that leaves nothing unsaved ends an epoch.
        // Otherwise the receipt of an earlier write would release messages that depend on unwritten changes.
        if closes_epoch {
            self.issued_epoch = self.epoch();
            self.unsaved = false;
        }
        Write { record, pending: Pending { epoch: self.issued_epoch, incarnation: self.incarnation } }
    }

    /// Processes a receipt. Returns whether the durable epoch advanced.
    pub const fn accept(&mut self, receipt: Receipt) -> bool {
        // Rule durable.receipt: A receipt of another machine or another incarnation is ignored.
        if receipt.incarnation != self.incarnation || receipt.epoch.0 > self.issued_epoch.0 {
            self.foreign += 1;
            return false;
        }

        let advanced = receipt.epoch.0 > self.durable_epoch.0;
        if advanced {
            self.durable_epoch = receipt.epoch;
        }
        advanced
    }

    /// Returns true if all changes up to `epoch` are durable.
    pub const fn is_durable(&self, epoch: Epoch) -> bool {
        epoch.0 <= self.durable_epoch.0
    }

    /// Locks a value until all changes so far are durable.
    pub const fn gate<T>(&self, value: T) -> Gated<T> {
        Gated { value, epoch: self.epoch() }
    }

    /// Returns the value if all changes it depends on are durable.
    pub fn open<'a, T>(&self, gated: &'a Gated<T>) -> Option<&'a T> {
        // Rule durable.gate: A message that depends on a write is sent only after the write is durable.
        self.is_durable(gated.epoch).then_some(&gated.value)
    }

    /// Number of ignored receipts, from other machines or earlier runs of this one.
    pub const fn foreign(&self) -> u64 {
        self.foreign
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_opens_only_with_the_receipt_of_its_epoch() {
        let mut ledger = Ledger::new(1);
        ledger.stage();
        let gated = ledger.gate("vote");
        let early = ledger.write((), false).split().1.assert_durable();
        let closing = ledger.write((), true).split().1;
        assert!(ledger.open(&gated).is_none());

        ledger.accept(early);
        assert!(ledger.open(&gated).is_none(), "a write that leaves changes unsaved does not end the epoch");

        ledger.accept(closing.assert_durable());
        assert_eq!(ledger.open(&gated), Some(&"vote"));
    }

    #[test]
    fn receipt_does_not_cover_changes_staged_after_its_write() {
        let mut ledger = Ledger::new(1);
        ledger.stage();
        let first = ledger.write((), true).split().1;
        ledger.stage();
        let later = ledger.gate(());

        ledger.accept(first.assert_durable());
        assert!(ledger.open(&later).is_none());
    }

    #[test]
    fn receipt_of_another_machine_is_dropped_and_counted() {
        let mut ours = Ledger::new(1);
        let mut theirs = Ledger::new(2);
        ours.stage();
        theirs.stage();
        let receipt = theirs.write((), true).split().1.assert_durable();
        let gated = ours.gate(());
        let _ = ours.write((), true);

        assert!(!ours.accept(receipt));
        assert!(ours.open(&gated).is_none());
        assert_eq!(ours.foreign(), 1);
    }

    #[test]
    #[should_panic(expected = "writes of two machines")]
    fn pending_writes_of_two_machines_do_not_merge() {
        let pending = |incarnation| Ledger::new(incarnation).write((), true).split().1;
        let _ = pending(1).merge(pending(2));
    }
}
