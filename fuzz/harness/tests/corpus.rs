//! Replays the corpus of each target: inputs that reached new code while fuzzing.

use quorate_fuzz_harness::{TARGETS, Target, adapters, replay};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The packages of cargo-fuzz, each with its targets. Their folders are relative to that of the harness.
const PACKAGES: [(&str, &[(&str, Target)]); 2] = [("..", TARGETS), ("fuzz", adapters::TARGETS)];

#[test]
fn corpus_reveals_no_defect() {
    for (package, targets) in PACKAGES {
        for &(name, target) in targets {
            let archive = format!("{package}/corpus/{name}.tar.gz");
            let regressions = format!("{package}/corpus/{name}");
            let paths = [archive, regressions].into_iter().filter(|path| Path::new(path).exists());

            let count = replay(target, paths);
            println!("{name}: {count} inputs passed");
            assert!(count > 0, "{name} has no corpus");
        }
    }
}

#[test]
fn each_world_runs_with_few_and_with_many_faults() {
    for position in 0..quorate_server_sim::machines().count() {
        for step in 0..8_u32 {
            let mut input = vec![position as u8];
            input.extend((0..2_000).map(|at| (at * step) as u8));
            adapters::worlds::run(&input);
        }
    }
}

/// A new machine shifts the positions of others, and their inputs would then pass in vain.
#[test]
fn regression_inputs_choose_the_machine_in_their_name() {
    let machines = Vec::from_iter(quorate_server_sim::machines());
    for file in fs::read_dir("fuzz/corpus/worlds").expect("the corpus") {
        let path = file.expect("a file").path();
        let stem = path.file_stem().expect("a name").to_string_lossy();
        let Some(machine) = stem.strip_prefix("crash-") else { continue };

        let position = usize::from(fs::read(&path).expect("an input")[0]);
        assert_eq!(machines[position % machines.len()].name, machine, "the first byte of {stem}");
    }
}

#[test]
fn each_corpus_belongs_to_a_target() {
    for (package, targets) in PACKAGES {
        for corpus in fs::read_dir(format!("{package}/corpus")).expect("the corpora") {
            let file = corpus.expect("an archive or a directory").file_name();
            let file = file.to_string_lossy();
            let name = file.strip_suffix(".tar.gz").unwrap_or(&file);
            assert!(targets.iter().any(|(known, _)| *known == name), "{file} has no target");
        }
    }
}

#[test]
fn cargo_fuzz_knows_each_target() {
    for (package, targets) in PACKAGES {
        let read = |file: &str| fs::read_to_string(Path::new(package).join(file)).expect(file);
        let manifest = read("Cargo.toml");
        assert_eq!(manifest.matches("[[bin]]").count(), targets.len());
        assert!(!manifest.contains("required-features"), "a target in {package} needs a flag");

        for (name, _) in targets {
            let file = format!("fuzz_targets/{name}.rs");
            let entry = format!("name = \"{name}\"\npath = \"{file}\"");
            assert!(manifest.contains(&entry), "{package}/Cargo.toml lacks {name}");
            assert!(read(&file).contains(&format!("::{name}")), "{file} runs another target");
        }
    }
}

/// A package of cargo-fuzz needs nightly and libFuzzer, so this asks for the dependencies of the harness.
#[test]
fn targets_of_core_need_no_node_server_or_other_workload() {
    let manifest = fs::read_to_string("../Cargo.toml").expect("the manifest");
    let dependencies = Vec::from_iter(manifest.lines().filter(|line| line.starts_with("quorate")));
    assert_eq!(dependencies, [r#"quorate-fuzz-harness = { path = "harness", default-features = false }"#]);

    let arguments = "tree --frozen --no-default-features --edges=normal --prefix=none --format={lib}:{f}";
    let output = Command::new(env!("CARGO")).args(arguments.split(' ')).output().expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8_lossy(&output.stdout);
    let crates = tree.split_whitespace().filter(|name| name.starts_with("quorate_"));
    let with_features = BTreeSet::from([
        "quorate_fuzz_harness:",
        "quorate_sim:world",
        "quorate_specification:",
        "quorate_state:",
        "quorate_support:default,std",
        "quorate_workloads:",
    ]);
    assert_eq!(BTreeSet::from_iter(crates), with_features);
}
