//! Prepared transactions of a keyspace, with their write intents and locked keys.

use super::Blob;
use super::limits::{ITEM_BYTES, PREPARED_BYTES, VALUE_BYTES};
use super::snapshot::is_valid;
use super::store::{StoreView, StoredValue, ValueStore, entry_bytes};
use crate::account::{Account, Usage, is_within_share};
use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;
use quorate::TxId;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::lock_manager::Mode;
use serde::{Deserialize, Serialize};

/// Effect of a commit on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WriteIntent {
    /// The transaction only reads the key.
    Read,
    /// The transaction locks the key exclusively, and leaves it as it is.
    Unchanged,
    /// Deletes the key.
    Delete,
    /// Sets the value of the key.
    Put(StoredValue),
}

impl WriteIntent {
    const fn lock_mode(&self) -> Mode {
        match self {
            Self::Read => Mode::Shared,
            Self::Unchanged | Self::Delete | Self::Put(_) => Mode::Exclusive,
        }
    }
}

/// Write intents of one transaction, sorted by key, with one intent for each key.
#[derive(Clone, Debug)]
pub(super) struct PreparedTransaction {
    intents: Vec<(Blob, WriteIntent)>,
    /// Growth of the store on commit, which the keyspace reserves.
    growth_bytes: u64,
    account: Account,
    /// Growth of the usage of the account on commit.
    billed_bytes: u64,
    /// Size of the write intents themselves.
    bytes: u64,
}

impl PreparedTransaction {
    /// Creates a prepared transaction, and computes how much its commit will add to `store` and to the usage
    /// of `account`.
    pub(super) fn of(intents: Vec<(Blob, WriteIntent)>, account: Account, store: &ValueStore) -> Self {
        let mut replaced_bytes: u64 = 0;
        let mut written_bytes: u64 = 0;
        let mut bytes = ITEM_BYTES as u64;
        for (key, intent) in &intents {
            let old_bytes = store.get(key).map_or(0, |item| entry_bytes(key, item.value.len()));
            let new_bytes = match intent {
                WriteIntent::Put(item) => entry_bytes(key, item.value.len()),
                WriteIntent::Read | WriteIntent::Unchanged | WriteIntent::Delete => 0,
            };
            // An intent counts with at most the maximum size of a string, because a large collection shares
            // most of its memory with the stored version.
            bytes += new_bytes.clamp(entry_bytes(key, 0), entry_bytes(key, VALUE_BYTES));
            if matches!(intent, WriteIntent::Put(_) | WriteIntent::Delete) {
                replaced_bytes += old_bytes;
                written_bytes += new_bytes;
            }
        }
        let growth_bytes = written_bytes.saturating_sub(replaced_bytes);

        let writes = intents.iter().filter_map(|(key, intent)| match intent {
            WriteIntent::Put(item) => Some((key, Some(item))),
            WriteIntent::Delete => Some((key, None)),
            WriteIntent::Read | WriteIntent::Unchanged => None,
        });
        let billed_bytes = if account.is_tenant() { store.billed_growth(account, writes) } else { 0 };

        Self { intents, growth_bytes, account, billed_bytes, bytes }
    }

    /// Applies the write intents.
    pub(super) fn commit(self, store: &mut ValueStore) {
        for (key, intent) in self.intents {
            match intent {
                WriteIntent::Read | WriteIntent::Unchanged => (),
                WriteIntent::Delete => {
                    store.remove(&key);
                }
                WriteIntent::Put(item) => store.put(key, item),
            }
        }
    }
}

/// Lock on a key by prepared transactions.
#[derive(Clone, Copy, Debug)]
enum KeyLock {
    /// Number of transactions that read the key.
    Shared(usize),
    /// One transaction may write the key.
    Exclusive,
}

/// All prepared transactions, of at most [`PREPARED_BYTES`].
#[derive(Clone, Debug, Default)]
pub(super) struct PreparedTransactions {
    transactions: BTreeMap<TxId, PreparedTransaction>,
    key_locks: BTreeMap<Blob, KeyLock>,
    reserved_bytes: u64,
    bytes: u64,
    /// Bytes that the commits of prepared transactions will add to the usage of each tenant. These bytes
    /// already count towards the tenant's share.
    pub(super) reserved: Usage,
    /// How much of `bytes` each tenant uses.
    pub(super) usage: Usage,
}

impl PreparedTransactions {
    pub(super) fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }

    pub(super) fn contains(&self, tx: TxId) -> bool {
        self.transactions.contains_key(&tx)
    }

    pub(super) fn len(&self) -> usize {
        self.transactions.len()
    }

    /// Returns whether the transaction is prepared with exactly these keys and lock modes, in order.
    pub(super) fn has_locked<'k>(&'k self, tx: TxId, keys: impl Iterator<Item = (&'k Blob, Mode)>) -> bool {
        let Some(transaction) = self.transactions.get(&tx) else { return false };
        let locked = transaction.intents.iter().map(|(key, intent)| (key, intent.lock_mode()));
        locked.eq(keys)
    }

    /// Bytes that the keyspace reserves, so that all prepared transactions can commit.
    pub(super) const fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes
    }

    /// Returns whether the transaction fits within [`PREPARED_BYTES`].
    pub(super) const fn has_space_for(&self, transaction: &PreparedTransaction) -> bool {
        self.bytes.saturating_add(transaction.bytes) <= PREPARED_BYTES
    }

    /// Returns whether the transaction fits within the share of its account.
    pub(super) fn has_share_for(
        &self,
        &PreparedTransaction { account, bytes, .. }: &PreparedTransaction,
    ) -> bool {
        !account.is_tenant() || is_within_share(bytes, self.usage.of(account), self.bytes, PREPARED_BYTES)
    }

    /// Returns whether a prepared transaction locks the key in a conflicting mode.
    pub(super) fn conflicts(&self, key: &[u8], mode: Mode) -> bool {
        self.key_locks.get(key).is_some_and(|lock| match lock {
            KeyLock::Shared(_) => mode == Mode::Exclusive,
            KeyLock::Exclusive => true,
        })
    }

    /// Returns whether a prepared transaction gives the key a value.
    pub(super) fn puts(&self, key: &[u8]) -> bool {
        // A shortcut that avoids the search: only a key that is locked exclusively can have a new value.
        let is_locked_exclusively = matches!(self.key_locks.get(key), Some(KeyLock::Exclusive));
        if !is_locked_exclusively {
            return false;
        }

        let is_put = |(written, intent): &(Blob, WriteIntent)| {
            **written == *key && matches!(intent, WriteIntent::Put(_))
        };
        self.transactions.values().any(|transaction| transaction.intents.iter().any(is_put))
    }

    /// Adds a prepared transaction. Its keys do not expire until [`remove`](Self::remove).
    pub(super) fn insert(&mut self, tx: TxId, transaction: PreparedTransaction, store: &mut ValueStore) {
        for (key, intent) in &transaction.intents {
            match self.key_locks.entry(key.clone()) {
                Entry::Vacant(entry) => {
                    // Rule keyspace.expire.locked: A locked key does not expire.
                    store.suspend_expiry(key);
                    entry.insert(match intent.lock_mode() {
                        Mode::Shared => KeyLock::Shared(1),
                        Mode::Exclusive => KeyLock::Exclusive,
                    });
                }
                Entry::Occupied(mut entry) => {
                    let KeyLock::Shared(count) = entry.get_mut() else { continue };
                    // Rule keyspace.shared: A key that two transactions read stays locked until both end.
                    *count += 1;
                }
            }
        }

        self.reserved_bytes += transaction.growth_bytes;
        self.bytes += transaction.bytes;
        self.reserved.add(transaction.account, transaction.billed_bytes);
        self.usage.add(transaction.account, transaction.bytes);
        self.transactions.insert(tx, transaction);
    }

    /// Removes a prepared transaction and unlocks its keys, which can expire again.
    pub(super) fn remove(&mut self, tx: TxId, store: &mut ValueStore) -> Option<PreparedTransaction> {
        let transaction = self.transactions.remove(&tx)?;

        for (key, _) in &transaction.intents {
            // A key that other transactions also read stays locked.
            if let Some(KeyLock::Shared(count @ 2..)) = self.key_locks.get_mut(key) {
                *count -= 1;
            } else {
                self.key_locks.remove(key);
                store.resume_expiry(key);
            }
        }

        self.reserved_bytes -= transaction.growth_bytes;
        self.bytes -= transaction.bytes;
        self.reserved.subtract(transaction.account, transaction.billed_bytes);
        self.usage.subtract(transaction.account, transaction.bytes);
        Some(transaction)
    }

    pub(super) fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&(self.transactions.len() as u64), sink)?;
        for (tx, transaction) in &self.transactions {
            codec::encode(&(tx, &transaction.intents, transaction.account), sink)?;
        }
        Ok(())
    }

    /// Decodes the prepared transactions of a store, which may have at most `limit_bytes` after all commits.
    pub(super) fn decode(
        input: &mut &[u8],
        store: &mut ValueStore,
        limit_bytes: u64,
    ) -> Result<Self, Malformed> {
        let mut prepared = Self::default();
        let count: u64 = codec::decode(input)?;

        // Each transaction consumes input, so a corrupt count cannot make this loop run for long.
        for _ in 0..count {
            let tx: TxId = codec::decode(input)?;
            let intents = prepared.decode_intents(input)?;
            let account = codec::decode(input)?;
            let transaction = PreparedTransaction::of(intents, account, store);

            let is_ascending = prepared.transactions.last_key_value().is_none_or(|(last, _)| *last < tx);
            let bytes_after_commits = prepared
                .reserved_bytes
                .saturating_add(transaction.growth_bytes)
                .saturating_add(store.stats().bytes);
            if !is_ascending || !prepared.has_space_for(&transaction) || bytes_after_commits > limit_bytes {
                return Err(Malformed::Content);
            }

            prepared.insert(tx, transaction, store);
        }
        Ok(prepared)
    }

    /// Decodes the write intents of one transaction. Its keys must not conflict with the transactions in
    /// `self`.
    fn decode_intents(&self, input: &mut &[u8]) -> Result<Vec<(Blob, WriteIntent)>, Malformed> {
        let mut intents: Vec<(Blob, WriteIntent)> = Vec::new();
        let mut remaining_bytes = PREPARED_BYTES;
        let count: u64 = codec::decode(input)?;

        for _ in 0..count {
            let (key, intent): (Blob, WriteIntent) = codec::decode(input)?;
            // Charge each key against a budget, so that a corrupt count cannot exhaust the memory.
            remaining_bytes = remaining_bytes.checked_sub(entry_bytes(&key, 0)).ok_or(Malformed::Content)?;

            let is_well_formed = match &intent {
                WriteIntent::Put(item) => is_valid(&key, Some(item)),
                WriteIntent::Read | WriteIntent::Unchanged | WriteIntent::Delete => is_valid(&key, None),
            };
            let is_ascending = intents.last().is_none_or(|(last, _)| *last < key);
            // Rule keyspace.snapshot: A snapshot with conflicting prepared transactions is rejected.
            let is_conflicting = self.conflicts(&key, intent.lock_mode());
            if !is_well_formed || !is_ascending || is_conflicting {
                return Err(Malformed::Content);
            }

            intents.push((key, intent));
        }
        Ok(intents)
    }
}
