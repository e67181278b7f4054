//! Each folder of the server imports only those below it, and its frontend has no I/O.

use std::fs;
use std::path::{Path, PathBuf};

/// The layers of a folder in layers, from the lowest one. A layer may import those of lower layers.
const LAYERS: &[(&str, &str, &[&str])] = &[
    (
        "../frontend/src",
        "crate::",
        &[
            "glob resp sync",
            "node",
            "command",
            "acl",
            "admin operation",
            "script",
            "connection",
            "frontend",
            "service",
            "lib",
        ],
    ),
    ("src", "crate::", &["data monitor", "net", "lib"]),
    (
        "src/cli",
        "crate::cli::",
        &[
            "endpoint error scalability terminal",
            "client security",
            "admin arguments",
            "certificates cluster lock plan",
            "node",
            "data",
        ],
    ),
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

/// The first names after each `root`.
fn imports<'c>(code: &'c str, root: &str) -> Vec<&'c str> {
    let paths = code.split(root).skip(1).flat_map(|rest| {
        let list = rest.strip_prefix('{').and_then(|list| list.split(';').next());
        list.unwrap_or_default().split(',').chain([rest])
    });
    paths.filter_map(|path| path.trim().split(|c: char| !c.is_alphanumeric() && c != '_').next()).collect()
}

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

#[test]
fn layers_import_only_what_is_below_them() {
    let mut wrong = Vec::new();
    for (name, root, layers) in LAYERS {
        let layer = |module: &str| layers.iter().position(|layer| layer.split(' ').any(|one| one == module));
        for entry in fs::read_dir(folder(name)).expect("a directory") {
            let path = entry.expect("an entry").path();
            let module = path.file_stem().and_then(|name| name.to_str()).expect("a plain name");
            // These are the binary, which is a crate of its own.
            if ["cli", "main"].contains(&module) {
                continue;
            }
            let (own, code) =
                (layer(module).unwrap_or_else(|| panic!("{name}/{module} is in no layer")), code(&path));
            let upward =
                imports(&code, root).into_iter().filter(|used| *used != module && layer(used) >= Some(own));
            wrong.extend(upward.map(|used| format!("{name}/{module} imports {used}")));
        }
    }
    assert_eq!(wrong, [""; 0]);
}

#[test]
fn frontend_has_no_clock_file_socket_or_thread() {
    let code = code(&folder("../frontend/src")) + &code(&folder("../frontend/Cargo.toml"));
    for name in [
        "tokio",
        "time::Instant",
        "SystemTime",
        "SystemRandom",
        "::fs",
        "TcpStream",
        "::thread",
        "thread_local",
    ] {
        assert!(!code.contains(name), "{name}");
    }
}
