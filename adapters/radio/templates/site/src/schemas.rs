//! Fails a build whose types would misread the flash that earlier builds have written.
//!
//! A board has no allocator, and cannot compare schemas. So the build script does, with the files in the
//! folder `schemas`. It writes a file that is missing, and updates one after a compatible change.

use quorate::Application;
use quorate::codec::{Schema, SchemaChange, Severity};
use serde::de::DeserializeOwned;
use std::any::type_name;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const FOLDER: &str = "schemas";

/// Checks the command, the reply and each version of a state against the files in `schemas/NAME`. Call it in
/// the build script, for the state of each voter. The build fails after an incompatible change, unless
/// `State::ACCEPTED_CHANGES` quotes that change.
///
/// If `decode` reads an earlier version with another type, pass that type to [`check_type`], with the name
/// `NAME/state-VERSION`.
pub fn check_state<A: Application>(name: &str) {
    for stored in types_of::<A>(&Path::new(FOLDER).join(name)) {
        report(&stored);
    }
}

/// Checks any other stored type, such as the value of a register, against the file `schemas/NAME.txt`.
pub fn check_type<T: DeserializeOwned>(name: &str) {
    report(&StoredType {
        name: type_name::<T>(),
        schema: Schema::of::<T>("State"),
        versions: None,
        file: Path::new(FOLDER).join(format!("{name}.txt")),
        accepted_changes: &[],
    });
}

/// A type of this build, and the file with its layout in earlier builds.
struct StoredType {
    name: &'static str,
    schema: Schema,
    /// For a state, the version of this layout and the `VERSION` of the build. Other types have no versions.
    versions: Option<(u8, u8)>,
    file: PathBuf,
    accepted_changes: &'static [&'static str],
}

/// The result of a check that has passed.
#[derive(Debug, PartialEq, Eq)]
enum Passed {
    Unchanged,
    Recorded,
}

fn types_of<A: Application>(folder: &Path) -> Vec<StoredType> {
    let stored = |name, schema, file_name: &str| StoredType {
        name,
        schema,
        versions: None,
        file: folder.join(file_name),
        accepted_changes: A::ACCEPTED_CHANGES,
    };

    let mut types = vec![
        stored(type_name::<A::Command>(), Schema::of::<A::Command>("Command"), "command.txt"),
        // A snapshot has the last reply of each board.
        stored(type_name::<A::Reply>(), Schema::of::<A::Reply>("Reply"), "reply.txt"),
    ];
    for version in 1..=A::VERSION {
        if let Some(schema) = A::schema(version) {
            let state = stored(type_name::<A>(), schema, &format!("state-{version}.txt"));
            types.push(StoredType { versions: Some((version, A::VERSION)), ..state });
        }
    }
    types
}

fn report(stored: &StoredType) {
    let file = stored.file.display();
    println!("cargo::rerun-if-changed={file}");

    match stored.check() {
        Ok(Passed::Unchanged) => {}
        Ok(Passed::Recorded) => println!("cargo::warning=recorded a layout in `{file}`: commit that file"),
        Err(problem) => println!("cargo::error={problem}"),
    }
}

impl StoredType {
    fn check(&self) -> Result<Passed, String> {
        let markers = match self.versions {
            Some((_, release)) => self.schema.check_markers(release),
            None => self.schema.check_unmarked(),
        };
        markers.map_err(|wrong| format!("`{}` cannot be stored: {wrong}", self.short_name()))?;

        let file = self.file.display();
        match fs::read_to_string(&self.file) {
            Ok(recorded) if recorded.lines().eq(self.schema.text().lines()) => return Ok(Passed::Unchanged),
            Ok(recorded) => self.check_against(recorded)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(format!("cannot read `{file}`: {error}")),
        }

        let created = self.file.parent().map_or(Ok(()), fs::create_dir_all);
        let written = created.and_then(|()| fs::write(&self.file, self.schema.text()));
        written.map(|()| Passed::Recorded).map_err(|error| format!("cannot write `{file}`: {error}"))
    }

    fn check_against(&self, recorded: String) -> Result<(), String> {
        let file = self.file.display();
        let recorded = Schema::from_text(recorded);
        if !recorded.is_well_formed() {
            return Err(format!("`{file}` is no schema: restore it"));
        }

        let refused = recorded.changes_to(&self.schema).into_iter().find(|change| {
            change.severity != Severity::OtherDigest && !self.accepted_changes.contains(&change.what.as_str())
        });
        refused.map_or(Ok(()), |change| Err(self.explain(change)))
    }

    fn explain(&self, mut change: SchemaChange) -> String {
        if let Some((version, release)) = self.versions {
            change = change.suggesting_marker(version, release);
        }

        let other_way = if change.is_of_marker() {
            ""
        } else {
            " A state may get any layout with a higher `VERSION`, if `encode` and `decode` keep the old one."
        };
        format!(
            "`{}` would misread the flash of boards: {change}.{other_way} If no board stores the old layout, \
             delete `{}`",
            self.short_name(),
            self.file.display()
        )
    }

    fn short_name(&self) -> String {
        // That is the name of the crate for a module of the build script.
        self.name.replace("build_script_build::", "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::codec::{self, BufferFull, Malformed, Sink};
    use quorate::{EntryMeta, State};
    use serde::{Deserialize, Serialize};
    use std::fmt::Debug;
    use std::marker::PhantomData;

    trait Stored: Clone + Debug + Default + Serialize + DeserializeOwned + 'static {}
    impl<T: Clone + Debug + Default + Serialize + DeserializeOwned + 'static> Stored for T {}

    /// A state with the content `S`, the command `C` and the reply `R`.
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Tank<S, C = u16, R = u16, const VERSION: u8 = 1>(S, #[serde(skip)] PhantomData<(C, R)>);

    impl<S: Stored, C: Stored, R: Stored, const VERSION: u8> State for Tank<S, C, R, VERSION> {
        const VERSION: u8 = VERSION;
        type Command = C;
        type Reply = R;

        fn apply(&mut self, _: EntryMeta, _: &C) -> R {
            R::default()
        }
    }

    /// The second release of `Tank<u16>`.
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Alarmed(bool, u16);

    impl State for Alarmed {
        const VERSION: u8 = 2;
        type Command = u16;
        type Reply = u16;

        fn apply(&mut self, _: EntryMeta, _: &u16) -> u16 {
            self.1
        }

        fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
            if version == 1 { codec::encode(&self.1, sink) } else { codec::encode(self, sink) }
        }

        fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
            if version == 1 {
                Ok(Self(false, codec::decode_exact(bytes)?))
            } else {
                codec::decode_exact(bytes)
            }
        }
    }

    /// Returns the number of files that a build writes.
    fn build<A: Application>(folder: &tempfile::TempDir) -> Result<usize, String> {
        let results: Result<Vec<_>, _> = types_of::<A>(folder.path()).iter().map(StoredType::check).collect();
        Ok(results?.iter().filter(|passed| **passed == Passed::Recorded).count())
    }

    fn after_first_build() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(build::<Tank<u16>>(&folder), Ok(3));
        folder
    }

    #[test]
    fn misread_type_is_refused_by_name_and_not_recorded() {
        let folder = after_first_build();
        let refusals = [
            (build::<Tank<i16>>(&folder), "Tank<i16", "state-1.txt"),
            (build::<Tank<u16, bool>>(&folder), "`bool`", "command.txt"),
            (build::<Tank<u16, u16, f32>>(&folder), "`f32`", "reply.txt"),
        ];

        for (result, name, file) in refusals {
            let problem = result.unwrap_err();
            assert!(problem.contains(name) && problem.contains(file), "{problem}");
        }
        assert_eq!(build::<Tank<u16>>(&folder), Ok(0));
    }

    #[test]
    fn compatible_change_is_recorded() {
        let folder = after_first_build();
        assert_eq!(build::<Tank<u16, u32>>(&folder), Ok(1));
        assert!(build::<Tank<u16>>(&folder).is_err());
    }

    #[test]
    fn new_layout_needs_a_version_that_keeps_the_old_one() {
        let folder = after_first_build();
        assert!(build::<Tank<(bool, u16), u16, u16, 2>>(&folder).is_err());
        assert_eq!(build::<Alarmed>(&folder), Ok(1));
    }

    #[test]
    fn new_field_needs_a_marker_and_a_state() {
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        struct Marked(u16, #[serde(with = "quorate::Since::<2>")] bool);
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        struct Pair(u16, bool);

        let folder = tempfile::tempdir().unwrap();
        assert_eq!(build::<Tank<(u16,)>>(&folder), Ok(3));
        let refusals = [
            (build::<Tank<Pair, u16, u16, 2>>(&folder), "Since::<2>"),
            (build::<Tank<Marked>>(&folder), "raise `VERSION` to 2"),
            (build::<Tank<Marked, Marked, u16, 2>>(&folder), "stored without a version"),
        ];
        for (result, remedy) in refusals {
            assert!(result.as_ref().is_err_and(|problem| problem.contains(remedy)), "{result:?}");
        }
        assert!(build::<Tank<Marked, u16, u16, 2>>(&folder).is_ok());
    }

    #[test]
    fn damaged_file_is_refused() {
        let folder = after_first_build();
        for text in ["", "<<<<<<< HEAD\nCommand: u16\n"] {
            fs::write(folder.path().join("command.txt"), text).unwrap();
            assert!(build::<Tank<u16>>(&folder).is_err_and(|problem| problem.contains("restore it")));
        }
    }
}
