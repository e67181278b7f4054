//! The numbered databases of `SELECT`, which share one keyspace.

use super::Blob;
use alloc::format;
use alloc::string::String;
use serde::{Deserialize, Serialize};

const DATABASES: u8 = 16;

/// Number of a database. The keys of database 0 are stored unchanged. Those of other databases get a prefix
/// that no client can write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Database(u8);

impl Database {
    /// `None` if there is no such database.
    #[must_use]
    pub fn new(number: i64) -> Option<Self> {
        u8::try_from(number).ok().filter(|number| *number < DATABASES).map(Self)
    }

    /// All databases.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..DATABASES).map(Self)
    }

    /// The database that contains a stored key. `None` for internal keys of the cluster.
    pub(super) fn of(key: &[u8]) -> Option<Self> {
        match key.strip_prefix(b"quorate:") {
            None => Some(Self(0)),
            Some([b'd', b'b', digit @ b'1'..=b'9', b':', ..]) => Self::new((digit - b'0').into()),
            Some([b'd', b'b', b'1', digit @ b'0'..=b'9', b':', ..]) => Self::new((10 + digit - b'0').into()),
            Some(_) => None,
        }
    }

    fn prefix(self) -> String {
        format!("quorate:db{}:", self.0)
    }

    /// Converts a client's key name to the stored key, by adding the prefix of this database.
    #[must_use]
    pub fn key(self, name: &Blob) -> Blob {
        match self.0 {
            0 => name.clone(),
            _ => [self.prefix().as_bytes(), &**name].concat().into(),
        }
    }

    /// Converts a stored key to the name that clients of this database use. `None` if the key is not in this
    /// database.
    #[must_use]
    pub fn name(self, key: &Blob) -> Option<Blob> {
        match self.0 {
            0 => (!key.starts_with(b"quorate:")).then(|| key.clone()),
            _ => key.strip_prefix(self.prefix().as_bytes()).map(Blob::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_belongs_to_the_database_that_has_a_name_for_it() {
        let odd =
            ["quorate:db0:k", "quorate:db01:k", "quorate:db16:k", "quorate:db1", "quorate:", "quorate", ""];
        for key in Database::all().map(|database| database.key(&"k".into())).chain(odd.map(Blob::from)) {
            assert_eq!(Database::of(&key), Database::all().find(|database| database.name(&key).is_some()));
        }
    }
}
