//! Compares a stored type with the layout that a file has recorded for it.
//!
//! The file has a line for each place in the type, such as `order.Place.count: u32`. A type that occurs again
//! refers to its first place, so a recursive type ends.

mod probe;
#[cfg(test)]
mod tests;

use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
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
/// An enum may get variants at its end, and anything may be renamed. The file has to record these changes
/// too, or it would not protect the new variants. `QUORATE_UPDATE_SCHEMAS=1 cargo test` writes it, unless the
/// change is incompatible. Tests run in the folder of their package.
///
/// # Panics
/// The change is incompatible, the file is missing or outdated, or postcard cannot decode the type.
#[track_caller]
pub fn check_schema<T: DeserializeOwned>(file: impl AsRef<Path>) {
    if let Err(problem) = check::<T>(file.as_ref(), env::var_os(UPDATE).is_some_and(|value| value == "1")) {
        panic!("{}: {problem}", file.as_ref().display());
    }
}

fn check<T: DeserializeOwned>(file: &Path, may_update: bool) -> Result<(), String> {
    let root = probe::plain(&file.file_stem().unwrap_or_default().to_string_lossy());
    let text = probe::describe::<T>(&root)?;
    let problem = match fs::read_to_string(file) {
        Ok(recorded) if recorded.lines().eq(text.lines()) => return Ok(()),
        Ok(recorded) => {
            let (old, new) = (Schema::parse(&recorded)?, Schema::parse(&text)?);
            compare(&root, [&old, &new], [old.0[0].0, new.0[0].0], &mut BTreeSet::new()).map_err(|change| {
                format!(
                    "{change}, so stored data would be misread. Undo that, and append a new variant to an \
                     enum instead. Or, for a state: raise `VERSION`, keep the old type to read its layout in \
                     `decode`, and check the new type with a new file. If no data have this layout yet, \
                     delete the file"
                )
            })?;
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

/// Each place with its kind. There is at least one.
struct Schema<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Schema<'a> {
    fn parse(text: &'a str) -> Result<Self, String> {
        let lines: Option<Vec<_>> = text.lines().map(|line| line.split_once(": ")).collect();
        Ok(Self(lines.filter(|lines| !lines.is_empty()).ok_or("the file is no schema: restore it")?))
    }

    /// The kind of the type at a place, and the name of each of its parts with the first place of that type.
    fn at(&self, place: &str) -> (&'a str, Vec<(&'a str, &'a str)>) {
        let parts = self.0.iter().filter_map(|&(part, kind)| {
            let (_, name) = part.rsplit_once('.').filter(|(parent, _)| *parent == place)?;
            Some((name, kind.strip_prefix("like ").unwrap_or(part)))
        });
        (self.0.iter().find(|line| line.0 == place).map_or("nothing", |line| line.1), parts.collect())
    }
}

/// Returns the first incompatible change between an old and a new place. Each pair of places is compared
/// once.
fn compare<'a>(
    path: &str,
    schemas: [&Schema<'a>; 2],
    places: [&'a str; 2],
    compared: &mut BTreeSet<[&'a str; 2]>,
) -> Result<(), String> {
    if !compared.insert(places) {
        return Ok(());
    }
    let ((old_kind, old), (kind, new)) = (schemas[0].at(places[0]), schemas[1].at(places[1]));
    if old_kind != kind {
        return Err(format!("`{path}` has changed from {old_kind} to {kind}"));
    }
    let position = |parts: &[(&str, _)], name| parts.iter().position(|part| part.0 == name);
    if let Some((name, _)) = old.iter().find(|part| new.len() < old.len() && position(&new, part.0).is_none())
    {
        return Err(format!("`{path}.{name}` was removed"));
    }
    let is_extended = new.len() > old.len() && kind != "enum";
    if let Some((name, _)) = new.iter().find(|part| is_extended && position(&old, part.0).is_none()) {
        return Err(format!("`{path}.{name}` was added"));
    }
    // Postcard stores positions. A new name at a position is a rename, unless the old name is elsewhere now.
    for (from, (name, _)) in old.iter().enumerate() {
        if let Some(to) = position(&new, name).filter(|to| *to != from) {
            return Err(format!("`{path}.{name}` has moved from position {from} to {to}"));
        }
    }
    let mut parts = old.iter().zip(&new);
    parts.try_for_each(|(old, new)| compare(&format!("{path}.{}", new.0), schemas, [old.1, new.1], compared))
}
