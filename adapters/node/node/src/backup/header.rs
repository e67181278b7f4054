//! The first block of a backup.

use std::io::{self, ErrorKind};
use std::time::Duration;

use quorate::cluster::{Level, Status};
use quorate::{ClusterId, NodeId, Position};
use serde::{Deserialize, Serialize};

/// The format of a backup is this number plus the level of its cluster. So a release refuses the backup of a
/// later level, and restores one that was made before the upgrade was finished.
const FIRST_FORMAT: u32 = 3;
const LATEST_FORMAT: u32 = format_at(Level::LATEST);
/// The end of the year 9999, in seconds. A header with a later time is invalid.
const LATEST_TIME: u64 = 253_402_300_799;

/// Describes a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct BackupHeader {
    format: u32,
    /// The [name](crate::start::Builder::name) of the application.
    pub application: String,
    /// The version of the application that the cluster used.
    pub version: u8,
    /// The cluster that was copied.
    pub cluster: ClusterId,
    /// The highest ID in the table of members, including removed members.
    pub highest_node: NodeId,
    /// Unix time in seconds.
    pub created: u64,
    /// The last entry that the state includes.
    pub last: Position,
}

/// The field that the headers of all formats have.
#[derive(Deserialize)]
struct AnyHeader {
    format: u32,
}

impl BackupHeader {
    /// Describes a copy of the state after the entry `last`, taken at the Unix time `now`. The `status` has
    /// to be later than the copy. Returns `None` if the node is not a member of a cluster.
    #[must_use]
    pub fn new(application: &str, status: &Status, last: Position, now: Duration) -> Option<Self> {
        let (cluster, own_id) = status.member?;
        Some(Self {
            format: format_at(status.level),
            application: application.into(),
            version: status.version,
            cluster,
            highest_node: status.nodes.iter().map(|node| node.row.id).fold(own_id, NodeId::max),
            created: now.as_secs(),
            last,
        })
    }

    /// Decodes the first block of a backup.
    ///
    /// # Errors
    /// The block is not a header, or has another format ([`ErrorKind::Unsupported`]).
    pub fn decode(block: &[u8]) -> io::Result<Self> {
        let invalid = || io::Error::new(ErrorKind::InvalidData, "it is not a backup of quorate");

        let AnyHeader { format } = serde_json::from_slice(block).map_err(|_| invalid())?;
        if !(FIRST_FORMAT..=LATEST_FORMAT).contains(&format) {
            let advice = if format > LATEST_FORMAT {
                "use the release that made it, or a later one"
            } else {
                "use the build that made it, and copy the data through a client, such as `quorate export`"
            };
            let reason = format!(
                "the backup has format {format}, and this build reads the formats {FIRST_FORMAT} to \
                 {LATEST_FORMAT}; {advice}"
            );
            return Err(io::Error::new(ErrorKind::Unsupported, reason));
        }

        let header: Self = serde_json::from_slice(block).map_err(|_| invalid())?;
        if header.created > LATEST_TIME {
            return Err(invalid());
        }
        Ok(header)
    }

    /// The level of the cluster that was copied. `None` if this release does not know the format.
    pub(crate) fn level(&self) -> Option<Level> {
        Level::new(self.format.checked_sub(FIRST_FORMAT)?.try_into().ok()?)
    }

    /// Checks that the backup belongs to an application.
    ///
    /// # Errors
    /// It belongs to another one.
    pub fn check_application(&self, application: &str) -> io::Result<()> {
        if self.application == application {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "it is a backup of the application '{}', and this is '{application}'; choose another file",
            self.application
        )))
    }
}

const fn format_at(level: Level) -> u32 {
    FIRST_FORMAT + level.get() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = concat!(
        r#"{"format":3,"application":"Seats","version":1,"cluster":7,"highest_node":2,"#,
        r#""created":60,"last":{"term":0,"index":0}}"#
    );

    #[test]
    fn header_encoding_is_stable() {
        let member = Some((ClusterId::new(7), NodeId::new(2)));
        let mut status = Status::default();
        status.member = member;
        status.version = 1;
        let header = BackupHeader::new("Seats", &status, Position::default(), Duration::from_secs(60));

        assert_eq!(serde_json::to_string(&header).expect("a JSON form"), GOLDEN);
        assert_eq!(BackupHeader::decode(GOLDEN.as_bytes()).ok(), header);
    }

    #[test]
    fn backup_of_a_later_level_has_a_later_format() {
        let mut status = Status::default();
        status.member = Some((ClusterId::new(7), NodeId::new(2)));
        status.version = 1;
        status.level = Level::TICK_INDEXES;
        let header = BackupHeader::new("Seats", &status, Position::default(), Duration::from_secs(60));

        let golden = GOLDEN.replace(r#""format":3"#, r#""format":4"#);
        assert_eq!(serde_json::to_string(&header).expect("a JSON form"), golden);
        let decoded = BackupHeader::decode(golden.as_bytes()).expect("this release reads it");
        assert_eq!(decoded.level(), Some(Level::TICK_INDEXES));
    }

    #[test]
    fn other_format_is_named_whatever_its_fields_are() {
        for format in [FIRST_FORMAT - 1, LATEST_FORMAT + 1] {
            let block = format!(r#"{{"format":{format},"cluster":"7f"}}"#);
            let error = BackupHeader::decode(block.as_bytes()).expect_err("another format");
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.to_string().contains(&format!("has format {format}")), "{error}");
        }
    }

    #[test]
    fn time_that_cannot_be_shown_is_invalid() {
        assert!(BackupHeader::decode(GOLDEN.replace("60", &u64::MAX.to_string()).as_bytes()).is_err());
    }
}
