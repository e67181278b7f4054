//! The reference of settings agrees with the builders.

use std::fs;
use std::path::Path;

use quorate_tokio::{Locks, Replica};

const PAGE: &str = "docs/library/reference/settings.md";

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).expect(path)
}

/// Converts a figure of the page, such as `4 MiB` or `50 ms`, to the form in which `Debug` prints it.
fn debug_form(figure: &str) -> String {
    match figure.strip_suffix(" MiB") {
        Some(mebibytes) => (mebibytes.parse::<usize>().expect(figure) << 20).to_string(),
        None => figure.replace([',', ' '], ""),
    }
}

#[test]
fn page_has_each_limit_with_its_default() {
    let mut defaults = String::new();
    drop(Replica::<Locks>::at("127.0.0.1:0", "unused").limits(|limits| defaults = format!("{limits:#?}")));
    let fields = defaults.lines().filter_map(|line| line.trim().strip_suffix(',')?.split_once(": "));
    let fields = Vec::from_iter(fields.map(|(name, value)| (name, value.to_owned())));

    let page = read(PAGE);
    let table = page.lines().skip_while(|line| !line.starts_with("| field |")).skip(2);
    let rows = table.take_while(|line| !line.is_empty()).map(|row| {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        (cells[1].trim_matches('`').trim_start_matches("keys."), debug_form(cells[2]))
    });
    assert_eq!(Vec::from_iter(rows), fields, "correct the table of fields in {PAGE}");
}

#[test]
fn page_names_each_setting() {
    let page = read(PAGE);
    for file in [
        "start",
        "replica/api/builder",
        "replica/api/connect",
        "transactions",
        "shards/builder",
        "shards/client",
    ] {
        let source = read(&format!("adapters/node/node/src/{file}.rs"));
        let items = source.split("\n\n").filter(|item| !item.contains("#[doc(hidden)]"));
        let functions =
            items.filter_map(|item| item.split_once("pub fn ").or(item.split_once("pub const fn ")));
        let settings = functions.filter_map(|(_, function)| {
            let (signature, _) = function.split_once('{')?;
            let is_setting = signature.contains("self") && signature.contains("-> Self");
            signature.split(['(', '<']).next().filter(|_| is_setting)
        });

        let settings = Vec::from_iter(settings);
        assert!(!settings.is_empty(), "{file}.rs has no setting");
        for setting in settings {
            assert!(page.contains(&format!("`{setting}`")), "add `{setting}` of {file}.rs to {PAGE}");
        }
    }
}
