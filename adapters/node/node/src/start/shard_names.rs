//! The full names under which a sharded application stores its data. A reader of directories and backups
//! needs them without running any shard.

/// The prefix of the application's name in the cluster of the shard map.
pub(crate) const ENGINE: &str = "Shards";

/// The name of the sharded application, if this is the full name of a host or of a backup of all shards.
#[must_use]
pub fn name_of(application: &str) -> Option<&str> {
    application.strip_prefix(ENGINE)?.strip_prefix(": ")
}

/// The name contains both numbers, so handshakes, directories and backups never confuse two shards.
pub(crate) fn shard_name(name: &str, shard: usize, count: usize) -> String {
    format!("{name}, shard {shard} of {count}")
}

/// The number of the shard, if this is the full name of a replica or of a backup of one shard.
#[must_use]
pub fn shard_of(application: &str) -> Option<usize> {
    let (shard, count) = application.rsplit_once(", shard ")?.1.split_once(" of ")?;
    count.parse::<usize>().and(shard.parse()).ok()
}
