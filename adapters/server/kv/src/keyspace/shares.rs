//! Bills keys to [accounts](crate::account).
//!
//! A key belongs as a whole to the account that has created it or last made it larger. So a consumer is not
//! billed for the list of its producer. The writes of a tenant are buffered, and only their sum has to fit.

use super::limits::TENANT_COLLECTION_BYTES;
use super::store::{StoreView, StoredValue, ValueStore, entry_bytes};
use super::write_buffer::{WriteBuffer, Writes};
use super::{Blob, Keyspace, OperationError};
use crate::account::{Account, Usage, is_within_share};

impl<const BYTES: u64> Keyspace<BYTES> {
    /// The bytes of each tenant in keys, and in prepared transactions.
    pub(crate) const fn usage(&self) -> (&Usage, &Usage) {
        (&self.store.usage, &self.prepared.usage)
    }

    /// Returns the buffered writes with their account, unless they exceed a limit of that.
    pub(super) fn bill(&self, buffer: WriteBuffer<'_>, account: Account) -> Result<Writes, OperationError> {
        let mut writes = buffer.writes();
        writes.values_mut().flatten().for_each(|item| item.account = account);
        if !account.is_tenant() {
            return Ok(writes);
        }
        let written = || writes.iter().map(|(key, item)| (key, item.as_ref()));
        let is_too_large = |key: &Blob, item: &StoredValue| {
            item.value.len() > TENANT_COLLECTION_BYTES && self.store.kept_account(key, item).is_none()
        };
        if written().any(|(key, item)| item.is_some_and(|item| is_too_large(key, item))) {
            return Err(OperationError::TenantCollectionTooLarge);
        }
        let own = self.store.usage.of(account) + self.prepared.reserved.of(account);
        let total = self.store.stats().bytes + self.prepared.reserved_bytes();
        let fits = is_within_share(self.store.billed_growth(account, written()), own, total, BYTES);
        if fits { Ok(writes) } else { Err(OperationError::ShareFull) }
    }
}

impl ValueStore {
    /// The account that keeps a key with this new value; `None` if the key passes to the writer.
    pub(super) fn kept_account(&self, key: &[u8], new: &StoredValue) -> Option<Account> {
        self.get(key).filter(|old| new.value.len() <= old.value.len()).map(|old| old.account)
    }

    /// The bytes that writes of an account add to its usage. Each key occurs once.
    pub(super) fn billed_growth<'w>(
        &self,
        account: Account,
        writes: impl Iterator<Item = (&'w Blob, Option<&'w StoredValue>)>,
    ) -> u64 {
        let (mut before, mut after) = (0, 0);
        for (key, new) in writes {
            let bytes = |item: &StoredValue| entry_bytes(key, item.value.len());
            let is_billed =
                |new: &&StoredValue| self.kept_account(key, new).is_none_or(|kept| kept == account);
            before += self.get(key).filter(|old| old.account == account).map_or(0, bytes);
            after += new.filter(is_billed).map_or(0, bytes);
        }
        after.saturating_sub(before)
    }

    pub(super) fn write_all(&mut self, writes: Writes) {
        for (key, written) in writes {
            match written {
                Some(item) => self.put(key, item),
                None => _ = self.remove(&key),
            }
        }
    }
}
