//! The test that repeats a failure. It compiles beside the test that has found it.

use super::copies::Copies;
use crate::base::call::Call;
use crate::base::text::as_test;
use std::panic::Location;

/// A call of the user that has made the check, or has changed a setting.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setting {
    pub(super) name: &'static str,
    pub(super) location: &'static Location<'static>,
    /// The full name of its type argument, if it needs one.
    type_name: Option<&'static str>,
}

impl Setting {
    #[track_caller]
    pub(super) const fn new(name: &'static str) -> Self {
        Self { name, location: Location::caller(), type_name: None }
    }

    #[track_caller]
    pub(super) fn of<T>(name: &'static str) -> Self {
        Self { type_name: Some(std::any::type_name::<T>()), ..Self::new(name) }
    }

    /// The source of the call, and whether another function can use it.
    fn source(&self, test: &str) -> (String, bool) {
        let (name, call) = (self.name, Call::at(self.location, self.name));
        let Some(type_name) = self.type_name else {
            let Some(call) = call else { return (format!("{name}(/* as at {} */)", self.location), false) };
            let rest = format!("{}({})", call.types, call.arguments);
            return (format!("{name}{rest}"), call.is_portable(&rest));
        };
        let path = path_of(type_name);
        // A module of another crate may be private, but its root is not.
        let is_public =
            paths(&path).all(|path| path.matches("::").count() <= 1 && !path.starts_with("crate::"));
        match call.filter(|call| !is_public && !call.types.is_empty() && call.is_portable(&call.types)) {
            Some(call) => (format!("{name}{}()", call.types), true),
            None => {
                (format!("{name}::<{path}>()"), !path.contains(&format!("::{test}::")) && !path.contains('{'))
            }
        }
    }
}

/// Repeats the calls. If they need the local names of a test, it calls that test instead.
pub(super) fn test_of(copies: &Copies, test: Option<&str>, input: &[u8]) -> String {
    let (bytes, test) =
        (format!("b\"{}\"", input.escape_ascii()), test.and_then(|test| test.rsplit("::").next()));
    let (calls, portable): (Vec<_>, Vec<_>) =
        copies.settings.iter().map(|it| it.source(test.unwrap_or("main"))).unzip();
    let is_search = copies.settings[0].name.starts_with("check");
    if let Some(test) = test.filter(|_| is_search && portable.contains(&false)) {
        return as_test(&format!(
            "quorate_sim::replay_in({test}, {:?}, {bytes});",
            (copies.application.type_name)()
        ));
    }

    let types = calls[0].trim_start_matches(copies.settings[0].name).trim_end_matches("()");
    let settings = String::from_iter(calls[1..].iter().map(|call| format!("\n    .{call}")));
    as_test(&format!("quorate_sim::replay{types}({bytes}){settings};"))
}

/// The name of a type as the crate of this program writes it.
fn path_of(type_name: &str) -> String {
    let program = std::env::current_exe().unwrap_or_default();
    let file = program.file_stem().unwrap_or_default().to_string_lossy();
    // Cargo appends a hash to the name of a test.
    let own = file
        .rsplit_once('-')
        .filter(|(_, hash)| hash.len() == 16)
        .map_or(&*file, |(name, _)| name)
        .replace('-', "_");
    let rewrite = |path: &str| match Vec::from_iter(path.split("::"))[..] {
        ["std" | "core" | "alloc", module, .., name] => format!("std::{module}::{name}"),
        [first, _, ..] if first == own => format!("crate{}", &path[own.len()..]),
        _ => path.into(),
    };
    paths(type_name).map(rewrite).collect()
}

/// Each path in the name of a type, with the character after it.
fn paths(type_name: &str) -> impl Iterator<Item = &str> {
    type_name.split_inclusive(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter))
}
