//! Compares a stored type with the layout that a file has recorded for it.

use quorate::codec::{Schema, Severity};
use serde::de::DeserializeOwned;
use std::io::ErrorKind;
use std::path::Path;
use std::{env, fs};

const UPDATE: &str = "QUORATE_UPDATE_SCHEMAS";

/// Fails if postcard would misread the data that were stored while `T` had the layout in `file`.
///
/// ```no_run
/// #[derive(serde::Deserialize)]
/// enum Order {
///     Place { item: String, count: u32 },
///     Cancel(u64),
/// }
///
/// quorate_sim::check_schema::<Order>("schemas/order.txt");
/// ```
///
/// An enum may get variants at its end, a struct may get fields with a later [`Since`](quorate::Since), and
/// anything may be renamed. The file has to record these changes too, or it would not protect the new parts.
/// `QUORATE_UPDATE_SCHEMAS=1 cargo test` writes it, unless the change is incompatible. Tests run in the
/// folder of their package. The file shows a part that cannot be described as `unknown`, and no change is
/// noticed there.
///
/// # Panics
/// The change is incompatible, or the file is missing or outdated.
#[track_caller]
pub fn check_schema<T: DeserializeOwned>(file: impl AsRef<Path>) {
    if let Err(problem) = check::<T>(file.as_ref(), env::var_os(UPDATE).is_some_and(|value| value == "1")) {
        panic!("{}: {problem}", file.as_ref().display());
    }
}

fn check<T: DeserializeOwned>(file: &Path, may_update: bool) -> Result<(), String> {
    let schema = Schema::of::<T>(&file.file_stem().unwrap_or_default().to_string_lossy());
    let text = schema.text();
    let problem = match fs::read_to_string(file) {
        Ok(recorded) if recorded.lines().eq(text.lines()) => return Ok(()),
        // The first release has recorded no clock types.
        Ok(recorded) if !may_update && recorded.lines().eq(schema.without_notes().text().lines()) => {
            return Ok(());
        }
        Ok(recorded) => {
            check_compatible(recorded, &schema)?;
            "the type has changed in a compatible way"
        }
        Err(error) if error.kind() == ErrorKind::NotFound => "the file is missing",
        Err(error) => return Err(format!("cannot read the file: {error}")),
    };
    if !may_update {
        return Err(format!("{problem}: run `{UPDATE}=1 cargo test`, and commit the file"));
    }
    let written = file.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(file, text));
    written.map_err(|error| format!("cannot write the file: {error}"))
}

fn check_compatible(recorded: String, new: &Schema) -> Result<(), String> {
    let recorded = Schema::from_text(recorded);
    if !recorded.is_well_formed() {
        return Err("the file is no schema: restore it".into());
    }

    let changes = recorded.changes_to(&new.in_version(recorded.latest_version()));
    let Some(change) = changes.into_iter().find(|change| change.severity != Severity::OtherDigest) else {
        return Ok(());
    };

    // The file does not say which version is active.
    let change = change.suggesting_marker(recorded.latest_version(), u8::MAX);
    if change.is_of_marker() {
        return Err(format!("stored data would be misread: {change}"));
    }
    Err(format!(
        "stored data would be misread: {change}. Or, for a state: raise `VERSION`, keep the old type to read \
         its layout in `decode`, and check the new type with a new file. If no data have this layout yet, \
         delete the file"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_has_to_record_each_compatible_change() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("schemas/count.txt");
        assert!(
            check::<u16>(&file, false).is_err_and(|problem| problem.contains("missing")) && !file.exists()
        );
        assert_eq!((check::<u16>(&file, true), check::<u16>(&file, false)), (Ok(()), Ok(())));

        assert!(check::<u64>(&file, false).is_err_and(|problem| problem.contains(UPDATE)));
        assert_eq!(check::<u64>(&file, true), Ok(()));
        assert!(check::<u32>(&file, true).is_err_and(|problem| problem.contains("`count` has changed")));
        assert_eq!(check::<u64>(&file, false), Ok(()));

        fs::write(&file, "").expect("a file");
        assert!(check::<u64>(&file, true).is_err());
    }

    #[test]
    fn file_without_a_clock_matches_until_it_records_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("due.txt");
        fs::write(&file, "due: u64\n").expect("a file");
        assert_eq!(check::<quorate::Timestamp>(&file, false), Ok(()));

        assert_eq!(check::<quorate::Timestamp>(&file, true), Ok(()));
        assert!(check::<quorate::WallTime>(&file, true).is_err_and(|it| it.contains("to WallTime")));
    }
}
