//! The schemas of the values in a directory of registers. A directory of the first release has none, and
//! records the type of its next start.

use std::io::ErrorKind;
use std::path::PathBuf;

use quorate::codec::{self, SchemaHistory, Severity};
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::replica::schema::describe;

const FILE: &str = "registers.schemas";
/// Registers have no versions.
const RELEASE: u8 = 1;

/// The schemas of a directory, with one that its file lacks.
pub(super) struct Update {
    directory: PathBuf,
    history: SchemaHistory,
}

/// Checks that a `V` reads the values in a directory as they were written.
pub(super) fn check<V: DeserializeOwned>(directory: PathBuf) -> Result<Option<Update>, Error> {
    let file = directory.join(FILE);
    let unreadable = |cause: Error| cause.context(format!("cannot read {}", file.display()));
    let mut history: SchemaHistory = match std::fs::read(&file) {
        Ok(bytes) => codec::decode_exact(&bytes).map_err(Error::setup_from).map_err(unreadable)?,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            SchemaHistory::default()
        }
        Err(error) => return Err(unreadable(Error::setup_from(error))),
    };

    let schema = describe::<V>("Value");
    schema.check_unmarked().map_err(Error::setup_from)?;
    let changes = history.changes_to(RELEASE, &schema);
    if let Some(change) = changes.iter().find(|change| change.severity != Severity::OtherDigest) {
        return Err(Error::setup(format!(
            "this build would misread the registers: {change}, or copy the values to new registers with \
             another `name`. For a false alarm, delete {}",
            file.display()
        )));
    }

    if history.contains(RELEASE, &schema) {
        return Ok(None);
    }
    history.record(RELEASE, &schema);
    Ok(Some(Update { directory, history }))
}

impl Update {
    pub(super) fn store(self) -> Result<(), Error> {
        let bytes = codec::encode_one_way(&self.history).map_err(Error::setup_from)?;
        quorate_disk::replace_file(&self.directory, FILE, &bytes).map_err(|error| {
            Error::setup_from(error).context(format!("cannot write in {}", self.directory.display()))
        })
    }
}
