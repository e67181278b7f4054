//! The shares of tenants in the tables that all users have in common.
//!
//! A tenant gets a quarter of a table at most. The last eighth is for administrators. Of the rest, a tenant
//! leaves as much free as it has itself, so the next tenant still finds room (Choudhury and Hahne, *Dynamic
//! queue length thresholds*, 1998). This matters only in a table that is more than five eighths full.

use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};

/// The user who is billed for the entries that a command creates. The front numbers the tenants from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Account(pub u32);

impl Account {
    /// All administrators, and the server itself. Only the size of a table limits them.
    pub const ADMIN: Self = Self(0);
    /// Maximum size of an encoded account.
    pub(crate) const BYTES: usize = 5;

    /// Returns true if the account is confined to a share.
    #[must_use]
    pub fn is_tenant(self) -> bool {
        self != Self::ADMIN
    }
}

/// The largest share of a tenant in a table of this size.
#[must_use]
pub const fn share(capacity: u64) -> u64 {
    capacity / 4
}

/// Returns true if a tenant may add to a table in which it has `own`, and all users together have `total`.
pub(crate) const fn is_within_share(added: u64, own: u64, total: u64, capacity: u64) -> bool {
    let (own, total) = (own + added, total + added);
    added == 0 || own <= share(capacity) && total + own <= capacity - capacity / 8
}

/// The part of a table that each tenant has. It follows from the entries, and is in no snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage(BTreeMap<Account, u64>);

impl Usage {
    /// The part of a tenant, in entries or bytes as the table counts. Always 0 for administrators.
    #[must_use]
    pub fn of(&self, account: Account) -> u64 {
        self.0.get(&account).copied().unwrap_or(0)
    }

    /// The tenants that have entries.
    pub fn tenants(&self) -> impl Iterator<Item = Account> {
        self.0.keys().copied()
    }

    pub(crate) fn add(&mut self, account: Account, amount: u64) {
        if account.is_tenant() && amount > 0 {
            *self.0.entry(account).or_default() += amount;
        }
    }

    pub(crate) fn subtract(&mut self, account: Account, amount: u64) {
        match self.0.get_mut(&account) {
            Some(own) if *own > amount => *own -= amount,
            Some(_) | None => _ = self.0.remove(&account),
        }
    }
}
