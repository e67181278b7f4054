//! Marks each lock session with its user, because other users can guess session numbers.

use quorate_kv::Account;
use sha1::{Digest, Sha1};

/// Number of low bits of a client number that the client chooses. They distinguish the sessions of one user.
const RANDOM_BITS: u32 = 43;

/// The user of a lock session: a 20-bit hash of the user's name, stored in the client number with which the
/// session was opened. All nodes compute the same hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionOwner(u64);

impl SessionOwner {
    pub(crate) fn new(user: &str) -> Self {
        let [first, second, third, ..] = <[u8; 20]>::from(Sha1::digest(user));
        // The first 20 bits of the digest.
        Self(u64::from(u32::from_be_bytes([0, first, second, third]) >> 4))
    }

    /// The account to which this user's entries are billed if the user is a tenant. No two users share an
    /// account, because `ACL SETUSER` refuses a name with the same hash as an existing user.
    pub(crate) const fn account(self) -> Account {
        // Account 0 is that of the administrators.
        Account(self.0 as u32 + 1)
    }

    /// Replaces the high bits of a new session's client number by the hash of this owner.
    pub(crate) const fn mark(self, client: u64) -> u64 {
        self.0 << RANDOM_BITS | client & ((1 << RANDOM_BITS) - 1)
    }

    pub(crate) const fn has_marked(self, client: u64) -> bool {
        client >> RANDOM_BITS == self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_belongs_to_the_user_who_has_opened_it() {
        let [ann, bob] = ["ann", "bob"].map(SessionOwner::new);
        for client in [0, 1, i64::MAX as u64] {
            assert!(ann.has_marked(ann.mark(client)) && !bob.has_marked(ann.mark(client)));
            assert!(ann.mark(client) <= i64::MAX as u64);
        }
        // Nodes of other releases know the sessions, too.
        assert_eq!(ann, SessionOwner(0x744cb));
    }
}
