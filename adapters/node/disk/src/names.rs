//! File names in a data directory.

use crate::options::SnapshotId;

pub(crate) const HIGH_WATER_MARK: &str = "mark";
pub(crate) const RESERVE: &str = "reserve";
pub(crate) const LOCK: &str = "lock";

/// Kind of a file, parsed from its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileName {
    Segment(u64),
    /// An empty file with the size of a segment.
    Preallocated(u64),
    /// A complete and durable snapshot.
    Snapshot(SnapshotId),
    /// A snapshot that is received in chunks.
    PartialSnapshot(SnapshotId),
    /// A file that is being created. Deleted after a crash.
    Unfinished,
    HighWaterMark,
    Reserve,
    Lock,
    /// A file of another program, or of the driver.
    Other,
}

impl FileName {
    pub(crate) fn parse(name: &str) -> Self {
        match name {
            HIGH_WATER_MARK => return Self::HighWaterMark,
            RESERVE => return Self::Reserve,
            LOCK => return Self::Lock,
            _ => {}
        }

        let Some((stem, extension)) = name.rsplit_once('.') else { return Self::Other };
        let parsed = match extension {
            "log" => number(stem).map(Self::Segment),
            "spare" => number(stem).map(Self::Preallocated),
            "snapshot" => snapshot_id(stem).map(Self::Snapshot),
            "partial" => snapshot_id(stem).map(Self::PartialSnapshot),
            "unfinished" => {
                stem.rsplit_once('-').and_then(|(_, digits)| number(digits)).map(|_| Self::Unfinished)
            }
            _ => None,
        };
        parsed.unwrap_or(Self::Other)
    }
}

pub(crate) fn segment(number: u64) -> String {
    format!("{number:016x}.log")
}

pub(crate) fn preallocated(number: u64) -> String {
    format!("{number:016x}.spare")
}

pub(crate) fn snapshot(id: SnapshotId) -> String {
    format!("{}.snapshot", stem(id))
}

pub(crate) fn partial_snapshot(id: SnapshotId) -> String {
    format!("{}.partial", stem(id))
}

/// Name of a file that is being created. `number` distinguishes files of the same kind.
pub(crate) fn unfinished(kind: &str, number: u64) -> String {
    format!("{kind}-{number:016x}.unfinished")
}

/// The name of a snapshot without its extension.
fn stem(id: SnapshotId) -> String {
    let SnapshotId { group, term, index, size, digest } = id;
    format!("{group:016x}-{term:016x}-{index:016x}-{size:016x}-{digest:016x}")
}

fn snapshot_id(stem: &str) -> Option<SnapshotId> {
    let numbers = stem.split('-').map(number).collect::<Option<Vec<_>>>()?;
    match numbers[..] {
        [group, term, index, size, digest] => Some(SnapshotId { group, term, index, size, digest }),
        _ => None,
    }
}

/// Parses exactly 16 lowercase hexadecimal digits.
fn number(digits: &str) -> Option<u64> {
    let number = u64::from_str_radix(digits, 16).ok()?;
    // `from_str_radix` also accepts `+1` and `1`, which the log does not write.
    (format!("{number:016x}") == digits).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip() {
        let id = SnapshotId { group: 0, term: 3, index: u64::MAX, size: 0, digest: 9 };
        let of_another = SnapshotId { group: 5, ..id };
        for (text, name) in [
            (segment(7), FileName::Segment(7)),
            (preallocated(8), FileName::Preallocated(8)),
            (snapshot(id), FileName::Snapshot(id)),
            (partial_snapshot(id), FileName::PartialSnapshot(id)),
            (snapshot(of_another), FileName::Snapshot(of_another)),
            (unfinished("spare", 1), FileName::Unfinished),
            (HIGH_WATER_MARK.into(), FileName::HighWaterMark),
        ] {
            assert_eq!(FileName::parse(&text), name);
        }
        for other in
            ["1.log", "+000000000000001.log", "000000000000000G.log", "notes.txt", ".log", "a-b-c.snapshot"]
        {
            assert_eq!(FileName::parse(other), FileName::Other, "{other}");
        }
    }
}
