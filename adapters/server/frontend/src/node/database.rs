//! The numbered databases of `SELECT`, which share one keyspace.

use quorate_kv::keyspace::Blob;

pub(crate) const DATABASES: u8 = 16;

/// Number of a database. The keys of database 0 are stored unchanged. Those of other databases get a prefix
/// that no client can write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Database(u8);

impl Database {
    /// `None` if there is no such database.
    pub(crate) fn new(number: i64) -> Option<Self> {
        u8::try_from(number).ok().filter(|number| *number < DATABASES).map(Self)
    }

    fn prefix(self) -> String {
        format!("quorate:db{}:", self.0)
    }

    /// Converts a client's key name to the stored key, by adding the prefix of this database.
    pub(crate) fn key(self, name: &Blob) -> Blob {
        match self.0 {
            0 => name.clone(),
            _ => [self.prefix().as_bytes(), &**name].concat().into(),
        }
    }

    /// The number of the database that contains a key, and the key's name in it. `None` for internal keys of
    /// the cluster.
    pub(crate) fn find(key: &Blob) -> Option<(u8, Blob)> {
        (0..DATABASES).find_map(|number| Self(number).name(key).map(|name| (number, name)))
    }

    pub(crate) fn contains(self, key: &Blob) -> bool {
        self.name(key).is_some()
    }

    /// Converts a stored key to the name that clients of this database use. `None` if the key is not in this
    /// database.
    pub(crate) fn name(self, key: &Blob) -> Option<Blob> {
        match self.0 {
            0 => (!key.starts_with(b"quorate:")).then(|| key.clone()),
            _ => key.strip_prefix(self.prefix().as_bytes()).map(Blob::from),
        }
    }
}
