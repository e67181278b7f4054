//! Each folder of the core imports only those below it.

use std::fs;
use std::path::Path;

/// Each engine, and the other engines that it may use. All may use `base` and `machine`, which use no engine.
const LAYERS: &[(&str, &[&str])] = &[
    ("raft", &[]),
    ("replicated", &["raft"]),
    ("multi_raft", &["raft", "replicated"]),
    ("cluster", &["raft", "replicated", "multi_raft"]),
    ("transaction", &["raft", "replicated", "multi_raft", "lock_manager"]),
    ("client", &["lock_service"]),
    ("lock_service", &[]),
    ("lock_manager", &[]),
    ("saga", &["lock_service"]),
    ("two_phase", &[]),
    ("xa", &[]),
    ("paxos", &["raft"]),
    ("crdt", &[]),
    ("mutex", &[]),
    ("swim", &[]),
    ("placement", &[]),
    ("shards", &[]),
    ("textbook", &[]),
    ("driver", &[]),
    ("base", &[]),
    ("machine", &[]),
];

/// The code of a file or a folder, without comments and unit tests.
fn code(path: &Path) -> String {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| code(&entry.expect("an entry").path())).collect();
    }
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
    lines.filter(|line| !line.trim_start().starts_with("//")).collect()
}

/// The first names after each `crate::`, as modules.
fn imports(code: &str) -> impl Iterator<Item = String> {
    code.split("crate::").skip(1).flat_map(|rest| {
        let list = rest.strip_prefix('{').and_then(|list| list.split(';').next()).unwrap_or_default();
        let name = |path: &str| {
            path.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>()
        };
        list.split(',').chain([rest]).map(move |path| name(path).to_lowercase())
    })
}

#[test]
fn layers_import_only_what_is_below_them() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for entry in fs::read_dir(&source).expect("a directory") {
        let path = entry.expect("an entry").path();
        let layer = path.file_stem().and_then(|name| name.to_str()).expect("a plain name");
        let Some((_, allowed)) = LAYERS.iter().find(|(name, _)| *name == layer) else {
            assert_eq!(layer, "lib", "it is in no layer");
            continue;
        };
        let code = code(&path);
        for used in imports(&code).filter(|used| LAYERS.iter().any(|(name, _)| name == used)) {
            assert!(
                [layer, "base", "machine"].iter().chain(*allowed).any(|name| *name == used),
                "{layer} imports {used}"
            );
        }
    }
}

/// The root exports the items of `machine` under shorter paths, which the test above does not follow.
#[test]
fn base_imports_nothing_of_the_contract() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let contract = (code(&source.join("machine.rs")) + &code(&source.join("machine"))).to_lowercase();
    let words: Vec<_> = contract.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
    for used in imports(&code(&source.join("base"))).filter(|used| !used.is_empty()) {
        let declares =
            |pair: &[&str]| ["mod", "struct", "enum", "trait"].contains(&pair[0]) && pair[1] == used;
        assert!(!words.windows(2).any(declares), "base imports {used}");
    }
}
