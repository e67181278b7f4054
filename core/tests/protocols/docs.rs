//! The documents refer only to tests, fields and pages that exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// All files in this folder with the given extension, except build output.
fn files(place: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(place).expect("a directory") {
        let path = entry.expect("an entry").path();
        let skipped = path.file_name().is_some_and(|name| name == "target" || name == ".git");
        if path.is_dir() && !path.is_symlink() && !skipped {
            found.extend(files(&path, ending));
        } else if path.extension().is_some_and(|extension| extension == ending) {
            found.push(path);
        }
    }
    found
}

/// All pages of the repository, with their contents.
fn documents() -> Vec<(PathBuf, String)> {
    let paths = files(&root(), "md");
    paths.into_iter().map(|path| (path.clone(), fs::read_to_string(path).expect("text"))).collect()
}

/// The text between each `open` and the next `close`.
fn between<'t>(text: &'t str, open: &'t str, close: char) -> impl Iterator<Item = &'t str> {
    text.split(open).skip(1).filter_map(move |rest| rest.split_once(close).map(|(inside, _)| inside))
}

/// The label and the target of each line such as `[label]: page.md`.
fn link_definitions(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: "))
}

/// The function or the field that a line of Rust declares.
fn declared_name(line: &str) -> Option<&str> {
    match line.split_once("fn ") {
        Some((_, signature)) => signature.split(['(', '<']).next(),
        None => line.split_once(':')?.0.rsplit(' ').next(),
    }
}

#[test]
fn documented_tests_and_fields_exist() {
    let sources: Vec<_> =
        files(&root(), "rs").iter().map(|path| fs::read_to_string(path).expect("text")).collect();
    let lines = sources.iter().flat_map(|source| source.lines());
    let declared = BTreeSet::from_iter(lines.filter_map(declared_name));

    let mut named = 0;
    for (path, text) in documents() {
        let names = text.split('`').filter(|name| {
            name.trim_start_matches('_').matches('_').count() >= 2
                // Metrics, which a test of the server checks.
                && !name.starts_with("quorate_")
                && name.chars().all(|c| c == '_' || c.is_ascii_lowercase() || c.is_ascii_digit())
        });
        for name in names {
            assert!(declared.contains(name), "{}: {name}", path.display());
            named += 1;
        }
    }
    assert!(named > 20, "only {named} are named");
}

#[test]
fn pages_of_the_library_are_in_its_api_reference() {
    let read = |path: &Path| fs::read_to_string(root().join(path)).expect("text");
    let modules = read("adapters/tokio/src/guide.rs".as_ref());
    let items = read("adapters/tokio/src/guide_links.txt".as_ref());
    for path in files(&root().join("docs/library"), "md") {
        let (text, page) = (read(&path), path.file_name().expect("a file").display());
        assert!(modules.contains(&format!("/{page}")), "guide.rs lacks {page}");
        for link in between(&text, "](", ')') {
            assert!(link.starts_with("http"), "{page}: rustdoc cannot follow {link}; give it a label");
        }
        for label in between(&text, "][", ']') {
            let defines = |text| link_definitions(text).any(|(defined, _)| defined == label);
            assert!(defines(&text) && defines(&items), "define [{label}] in {page} and in guide_links.txt");
        }
    }
}

#[test]
fn index_lists_every_example() {
    let index = fs::read_to_string(root().join("docs/examples.md")).expect("text");
    let listed: Vec<_> = between(&index, "](../", ')').map(|link| root().join(link)).collect();
    let mut examples = [files(&root(), "rs"), files(&root(), "py")].concat();
    examples.retain(|path| path.parent().is_some_and(|folder| folder.ends_with("examples")));
    assert!(examples.len() > 25, "only {} examples were found", examples.len());
    examples.retain(|path| !listed.contains(path));
    assert!(examples.is_empty(), "docs/examples.md lacks {examples:?}");
}

/// `cargo test` and `fuzz/e2e` run these examples.
#[test]
fn programs_in_documents_are_examples() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("text");
    for (page, example) in [
        ("core/README.md", "core/examples/agree.rs"),
        ("docs/library/guides/transports.md", "adapters/tokio/examples/http_port/upgrade.rs"),
        ("docs/core/tutorial.md", "core/examples/cluster/mod.rs"),
        ("docs/core/tutorial.md", "core/examples/raft.rs"),
        ("docs/core/tutorial.md", "adapters/node/disk/examples/udp.rs"),
        ("docs/library/tutorial.md", "adapters/tokio/examples/tutorial.rs"),
    ] {
        let program = read(example);
        let (_, code) = program.split_once("\n\nuse ").expect("it has a heading");
        assert!(read(page).contains(code), "{page} differs from the example {example}");
    }
}

#[test]
fn tutorials_of_the_async_loop_show_its_example() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("text");
    for (page, files) in [("state", &["node", "counter"][..]), ("lock", &["locks"]), ("transfer", &["bank"])]
    {
        let page = read(&format!("docs/core/{page}.md"));
        let example = |file| read(&format!("adapters/node/disk/examples/own_loop/{file}.rs"));
        let code: String = files.iter().map(example).collect();

        let blocks =
            Vec::from_iter(page.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next()));
        assert!(!blocks.is_empty());
        for block in blocks {
            assert!(code.contains(block), "the example lacks this block of its tutorial:\n{block}");
        }
    }
}

#[test]
fn specification_names_functions_and_rules_that_exist() {
    let read = |place: &str, ending| -> String {
        files(&root().join(place), ending)
            .iter()
            .map(|path| fs::read_to_string(path).expect("text"))
            .collect()
    };
    let (code, modules, models) = (read("core/src", "rs"), read("docs", "tla"), read("docs", "cfg"));
    let functions = between(&modules, "Code:", '\n').flat_map(|line| line.split('`').skip(1).step_by(2));
    for name in functions.filter(|name| !name.contains("::")) {
        assert!(['(', '<'].iter().any(|next| code.contains(&format!("fn {name}{next}"))), "{name}");
    }
    let switches = between(&modules, "Off(", ')').flat_map(|inside| inside.split('"').skip(1).step_by(2));
    let mut count = 0;
    for rule in switches.filter(|text| text.contains('.')) {
        assert!(code.contains(&format!("// Rule {rule}:")), "{rule} is not in the code");
        assert!(models.contains(&format!("Fails without: {rule}\n")), "no model needs {rule}");
        count += 1;
    }
    assert!(count > 40, "only {count} rules have a switch");
}

#[test]
fn guide_to_protocols_quotes_its_example() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("text").replace("    ", "");
    let (guide, example) =
        (read("docs/testing/guides/own-protocol.md"), read("adapters/sim/examples/simulated_register.rs"));
    let blocks: Vec<_> = guide.split("```").filter_map(|block| block.strip_prefix("rust")).collect();
    assert!(blocks.len() > 5, "only {} blocks are Rust", blocks.len());
    for item in blocks.iter().flat_map(|block| block.split("\n\n")) {
        assert!(example.contains(item), "the example lacks:\n{item}");
    }
}

#[test]
fn index_lists_each_page() {
    let folder = root().join("docs");
    let index = fs::read_to_string(folder.join("SUMMARY.md")).expect("text");
    let listed: Vec<_> =
        between(&index, "](", ')').chain(["SUMMARY.md"]).map(|link| folder.join(link)).collect();
    for page in files(&folder, "md") {
        assert!(listed.contains(&page), "docs/SUMMARY.md lacks {}", page.display());
    }
}

/// Comments, help texts and errors name pages by their path from the root.
#[test]
fn pages_that_the_source_names_exist() {
    let mut named = 0;
    for path in ["rs", "py", "toml", "yml", "html", "js"].iter().flat_map(|ending| files(&root(), ending)) {
        let text = fs::read_to_string(&path).expect("text");
        for rest in text.split("docs/").skip(1) {
            let word = rest.split(|c: char| !c.is_alphanumeric() && !"/-.".contains(c)).next();
            if let Some((page, _)) = word.and_then(|word| word.split_once(".md")) {
                assert!(root().join(format!("docs/{page}.md")).exists(), "{}: {page}", path.display());
                named += 1;
            }
        }
    }
    assert!(named > 50, "only {named} pages are named");
}
