//! Bills keys to [accounts](crate::account).
//!
//! A whole key is billed to the account that created the key or last made it larger. For example, a consumer
//! that pops from a list is not billed for the list. The writes of a tenant are buffered, and only their net
//! growth has to fit into the tenant's share.

use super::limits::TENANT_COLLECTION_BYTES;
use super::store::{StoreView, StoredValue, ValueStore, entry_bytes};
use super::write_buffer::{WriteBuffer, Writes};
use super::{Blob, Keyspace, OperationError};
use crate::account::{Account, Share, Usage};

impl<const BYTES: u64> Keyspace<BYTES> {
    /// The bytes that each tenant uses in keys.
    pub(crate) const fn usage(&self) -> &Usage {
        &self.store.usage
    }

    /// Assigns the buffered writes to `account`. Fails if they exceed a limit of that account.
    pub(super) fn bill(&self, buffer: WriteBuffer<'_>, account: Account) -> Result<Writes, OperationError> {
        let mut writes = buffer.writes();
        for item in writes.values_mut().flatten() {
            item.account = account;
        }
        if !account.is_tenant() {
            return Ok(writes);
        }

        let written = || writes.iter().map(|(key, item)| (key, item.as_ref()));
        let is_too_large = |key: &Blob, item: &StoredValue| {
            item.value.len() > TENANT_COLLECTION_BYTES && self.store.unchanged_owner(key, item).is_none()
        };
        if written().any(|(key, item)| item.is_some_and(|item| is_too_large(key, item))) {
            return Err(OperationError::TenantCollectionTooLarge);
        }

        let tenant_usage = self.store.usage.of(account);
        let total_usage = self.store.stats().bytes;
        let growth = self.store.billed_growth(account, written());
        if !Share::Quarter.admits(growth, tenant_usage, total_usage, self.limit_bytes()) {
            return Err(OperationError::ShareFull);
        }
        Ok(writes)
    }
}

impl ValueStore {
    /// The account that is billed for a key now, if a write of `new` leaves the key with that account.
    /// Returns `None` if the write creates the key or makes it larger, because the writer is then billed.
    pub(super) fn unchanged_owner(&self, key: &[u8], new: &StoredValue) -> Option<Account> {
        self.get(key).filter(|old| new.value.len() <= old.value.len()).map(|old| old.account)
    }

    /// The bytes that these writes add to the usage of `account`. Each key must occur only once.
    fn billed_growth<'w>(
        &self,
        account: Account,
        writes: impl Iterator<Item = (&'w Blob, Option<&'w StoredValue>)>,
    ) -> u64 {
        let mut billed_before = 0;
        let mut billed_after = 0;
        for (key, new) in writes {
            let bytes = |item: &StoredValue| entry_bytes(key, item.value.len());
            let is_billed =
                |new: &&StoredValue| self.unchanged_owner(key, new).is_none_or(|owner| owner == account);
            billed_before += self.get(key).filter(|old| old.account == account).map_or(0, bytes);
            billed_after += new.filter(is_billed).map_or(0, bytes);
        }
        billed_after.saturating_sub(billed_before)
    }

    pub(super) fn write_all(&mut self, writes: Writes) {
        for (key, written) in writes {
            match written {
                Some(item) => self.put(key, item),
                None => {
                    self.remove(&key);
                }
            }
        }
    }
}
