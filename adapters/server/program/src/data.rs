//! Files: data directories, backups, exports and settings.

pub(crate) mod config_file;
pub(crate) mod disk;
pub(crate) mod exported_key;
pub(crate) mod recovery;
