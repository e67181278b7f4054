//! The documents and monitoring files agree with the tables in the program.

use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A file of the repository.
fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The table that a command prints, one line of JSON.
fn table(command: &str) -> Vec<Value> {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate")).args([command, "-o", "json"]).output();
    serde_json::from_slice(&output.expect("it runs").stdout).expect("an array")
}

/// The rows of a Markdown table whose first cell begins with `prefix`.
fn documented_rows(page: &str, prefix: &str) -> Vec<String> {
    read(page).lines().filter(|line| line.starts_with(&format!("| `{prefix}"))).map(str::to_owned).collect()
}

#[test]
fn page_lists_the_metrics_of_the_program() {
    let metrics = table("metrics");
    let rows = metrics.iter().map(|metric| {
        let [name, kind, label, help] =
            ["name", "type", "label", "help"].map(|field| metric[field].as_str().expect("text"));
        let label = if label.is_empty() { String::new() } else { format!("`{label}`") };
        format!("| `{name}` | {kind} | {label} | {help} |")
    });
    let rows: Vec<_> = rows.collect();
    assert_eq!(
        documented_rows("docs/server/reference/metrics.md", "quorate_"),
        rows,
        "the page should have:\n{}",
        rows.join("\n")
    );
}

#[test]
fn page_lists_the_problems_of_the_program() {
    let problems = table("explain");
    let rows = problems.iter().map(|problem| {
        let [code, alert, summary, cause, remedy] = ["code", "alert", "summary", "cause", "remedy"]
            .map(|field| problem[field].as_str().expect("text"));
        let alert = if alert.is_empty() { String::new() } else { format!(" `{alert}`") };
        format!("| `{code}`{alert} | {summary}. {cause} | {remedy} |")
    });
    let rows: Vec<_> = rows.collect();
    assert_eq!(
        documented_rows("docs/server/reference/problems.md", "Q"),
        rows,
        "the page should have:\n{}",
        rows.join("\n")
    );
}

/// The words in `text` that begin with `prefix`, without duplicates.
fn words<'t>(text: &'t str, prefix: &str) -> BTreeSet<&'t str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with(prefix) && word.len() > prefix.len()).collect()
}

#[test]
fn alerts_and_dashboard_name_metrics_that_exist() {
    let metrics = table("metrics");
    let names: BTreeSet<_> = metrics.iter().map(|metric| metric["name"].as_str().expect("text")).collect();
    for file in ["alerts.yml", "alerts_test.yml", "dashboard.json"] {
        let text = read(&format!("adapters/server/monitoring/{file}"));
        let named = words(&text, "quorate_");
        let parts = ["", "_bucket", "_count", "_sum"];
        let exists = |name: &str| {
            parts.iter().any(|part| name.strip_suffix(part).is_some_and(|name| names.contains(name)))
        };
        let unknown: Vec<_> = named.iter().filter(|name| !exists(name)).collect();
        assert!(unknown.is_empty() && named.len() > 5, "{file}: {unknown:?} of {named:?}");
    }
}

#[test]
fn each_alert_names_its_code() {
    let text = read("adapters/server/monitoring/alerts.yml");
    let alerts = text.split("- alert: ").skip(1).map(|alert| {
        let codes: Vec<_> = words(alert, "Q").into_iter().filter(|word| !word.starts_with("Qu")).collect();
        (alert.lines().next().expect("a name").to_owned(), codes.join(", "))
    });
    let problems = table("explain").into_iter().map(|problem| {
        let [alert, code] = ["alert", "code"].map(|field| problem[field].as_str().expect("text").to_owned());
        (alert, code)
    });
    let explained: BTreeSet<_> = problems.filter(|(alert, _)| !alert.is_empty()).collect();
    assert_eq!(alerts.collect::<BTreeSet<_>>(), explained);
}

#[test]
fn code_and_alert_are_explained_alike() {
    let explain = |name| {
        let ended =
            Command::new(env!("CARGO_BIN_EXE_quorate")).args(["explain", name]).output().expect("it runs");
        String::from_utf8(ended.stdout).expect("text")
    };
    assert!(explain("Q101").starts_with("Q101: The cluster has no quorum"));
    assert_eq!(explain("q101"), explain("QuorateNoMajority"));
}

/// All source files in a folder, except those of programs that are clients of a node.
fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
    let is_client = |path: &PathBuf| path.ends_with("cli/lock") || path.ends_with("node/dev.rs");
    entries
        .filter(|path| !is_client(path))
        .flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] })
        .collect()
}

#[test]
fn each_warning_of_a_node_has_a_code_that_is_explained() {
    let problems = table("explain");
    let codes: BTreeSet<_> = problems.iter().map(|problem| problem["code"].as_str().expect("text")).collect();
    let mut logged = 0;
    for crate_name in ["server/program", "server/frontend", "tokio", "node/node"] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(crate_name).join("src");
        for file in sources(&folder).into_iter().filter(|file| !file.ends_with("src/problem.rs")) {
            let text = fs::read_to_string(&file).expect("text");
            for line in ["warn!(", "error!("].iter().flat_map(|level| text.split(level).skip(1)) {
                let code =
                    line.trim_start().strip_prefix("code = \"").and_then(|rest| rest.split('"').next());
                assert!(code.is_some_and(|code| codes.contains(code)), "{}: {line:.80}", file.display());
            }
            logged += text.matches("incident!(").count();
        }
    }
    assert!(logged > 15, "only {logged} were found");
}
