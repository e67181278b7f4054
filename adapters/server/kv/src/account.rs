//! The shares of tenants in the tables that all users have in common.
//!
//! A tenant may use at most a [`Share`] of a table. The last eighth of the table is reserved for
//! administrators. In the other seven eighths, a tenant must leave space free in proportion to its use, so
//! that the next tenant still finds space (Choudhury and Hahne, *Dynamic queue length thresholds*, 1998). The
//! rule about free space matters only in a table that is more than five eighths full.

use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};

/// The user who is billed for the entries that a command creates. The frontend numbers the tenants from 1.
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

/// The part of a table that one tenant may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// The tenant must leave as much space free as it uses.
    Quarter,
    /// The tenant must leave half as much space free as it uses.
    Half,
}

impl Share {
    /// The most that a tenant can use of a table of this size.
    #[must_use]
    pub const fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Quarter => capacity / 4,
            Self::Half => capacity / 2,
        }
    }

    /// Returns true if a tenant may add `added` units to a table. The tenant already uses `tenant_usage`, and
    /// all users together use `total_usage`.
    pub(crate) const fn admits(self, added: u64, tenant_usage: u64, total_usage: u64, capacity: u64) -> bool {
        let new_tenant_usage = tenant_usage + added;
        let new_total_usage = total_usage + added;
        let capacity_for_tenants = capacity - capacity / 8;
        let left_free = match self {
            Self::Quarter => new_tenant_usage,
            Self::Half => new_tenant_usage / 2,
        };

        added == 0
            || (new_tenant_usage <= self.of(capacity) && new_total_usage + left_free <= capacity_for_tenants)
    }
}

/// How much of a table each tenant uses. Snapshots omit the usage, because it is recomputed from the entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage(BTreeMap<Account, u64>);

impl Usage {
    /// The usage of a tenant, in the table's unit: entries or bytes. Always 0 for administrators.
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
            Some(usage) if *usage > amount => *usage -= amount,
            Some(_) | None => {
                self.0.remove(&account);
            }
        }
    }
}
