//! The layers of core, the node, the simulator and the server. A module imports only those of lower layers.

mod imports;

use std::fs;
use std::path::{Path, PathBuf};

/// Each engine of core, and the other engines that it may use. All may use `base` and `machine`.
const ENGINES: &[(&str, &[&str])] = &[
    ("raft", &[]),
    ("replicated", &["raft"]),
    ("cluster", &["raft", "replicated"]),
    ("exactly_once", &["lock_service"]),
    ("lock_service", &["replicated"]),
    ("saga", &["lock_service"]),
    ("two_phase", &[]),
    ("paxos", &[]),
    ("crdt", &[]),
    ("swim", &[]),
    ("placement", &[]),
    ("textbook", &["paxos", "raft"]),
    ("driver", &[]),
];

#[test]
fn core_has_layers() {
    assert_imports("core/src/lib.rs", |module| match module {
        "base" => Some(vec![]),
        "machine" => Some(vec!["base"]),
        _ => {
            let (_, engines) = ENGINES.iter().find(|(name, _)| *name == module)?;
            Some([&["base", "machine"], *engines].concat())
        }
    });
}

#[test]
fn node_has_layers() {
    assert_layers(
        "adapters/node/node/src/lib.rs",
        &[
            "error limits sync",
            "problem",
            "input monitoring output storage",
            "backup network",
            "node",
            "event_loop",
            "admin bare start",
            "prometheus",
            "http",
            "replica",
            "services transactions",
            "shards",
            "disabled prelude",
        ],
    );
}

#[test]
fn replica_has_layers() {
    assert_layers(
        "adapters/node/node/src/replica.rs",
        &[
            "quorate_state",
            "types",
            "applier remote",
            "health recovery",
            "copies replay requests",
            "service",
            "api",
            "redb",
        ],
    );
}

#[test]
fn simulator_has_layers() {
    assert_layers(
        "adapters/sim/src/lib.rs",
        &["base", "trace", "world", "nodes", "report", "explore", "checks", "internals"],
    );
}

#[test]
fn frontend_has_layers() {
    assert_layers(
        "adapters/server/frontend/src/lib.rs",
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
        ],
    );
}

#[test]
fn server_has_layers() {
    assert_layers("adapters/server/program/src/lib.rs", &["data monitor", "net"]);
}

#[test]
fn command_line_has_layers() {
    assert_layers(
        "adapters/server/program/src/cli.rs",
        &[
            "error escape input",
            "output",
            "endpoint scalability terminal",
            "client security streams",
            "admin arguments",
            "certificates cluster lock plan",
            "node",
            "data",
        ],
    );
}

#[test]
fn frontend_has_no_clock_file_socket_or_thread() {
    let code = code(&in_repository("adapters/server/frontend/src"))
        + &code(&in_repository("adapters/server/frontend/Cargo.toml"));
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

/// Checks the modules that `file` declares. `layers` lists them from the lowest layer up.
fn assert_layers(file: &str, layers: &[&'static str]) {
    assert_imports(file, |module| {
        let level = layers.iter().position(|layer| layer.split(' ').any(|name| name == module))?;
        Some(layers[..level].iter().flat_map(|layer| layer.split(' ')).collect())
    });
}

/// Checks that each module that `file` declares imports only those that are `allowed` for it.
fn assert_imports(file: &str, allowed: impl Fn(&str) -> Option<Vec<&'static str>>) {
    let (source, name) = file.trim_end_matches(".rs").rsplit_once('/').expect("the file is in `src`");
    let parent = if name == "lib" { vec![] } else { vec![name.to_owned()] };
    let read = |module: &[String]| {
        let file = if module.is_empty() { file.into() } else { format!("{source}/{}.rs", module.join("/")) };
        fs::read_to_string(in_repository(&file)).unwrap_or_else(|error| panic!("{file}: {error}"))
    };

    let mut wrong = Vec::new();
    for (module, used) in imports::imports(&parent, &read) {
        let allowed = allowed(&module).unwrap_or_else(|| panic!("{module} is in no layer"));
        let upward = used.iter().filter(|used| !allowed.contains(&used.as_str()));
        wrong.extend(upward.map(|used| format!("{module} imports {used}")));
    }
    assert_eq!(wrong, [""; 0]);
}

/// The code of a file or a folder, without comments and unit tests.
fn code(path: &Path) -> String {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| code(&entry.expect("an entry").path())).collect();
    }
    let text = fs::read_to_string(path).expect("a file");
    let lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
    lines.filter(|line| !line.trim_start().starts_with("//")).collect()
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}
