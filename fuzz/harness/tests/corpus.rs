//! Replays the corpus of each target: inputs that reached new code while fuzzing.

use quorate_fuzz_harness::{replay, target, targets};
use std::path::{Path, PathBuf};

fn corpus_of(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus").join(target)
}

#[test]
fn corpus_reveals_no_defect() {
    for (name, target) in targets() {
        assert!(replay(target, [corpus_of(name)]) > 0, "{name} has no corpus");
    }
}

#[test]
fn each_world_runs_with_few_and_with_many_faults() {
    for position in 0..quorate_server_sim::machines().count() {
        for step in 0..8_u32 {
            let mut input = vec![position as u8];
            input.extend((0..2_000).map(|at| (at * step) as u8));
            target("worlds")(&input);
        }
    }
}

/// A new machine shifts the positions of others, and their inputs would then pass in vain.
#[test]
fn regression_inputs_choose_the_machine_in_their_name() {
    let machines = Vec::from_iter(quorate_server_sim::machines());
    for file in corpus_of("worlds").read_dir().expect("the corpus") {
        let path = file.expect("a file").path();
        let stem = path.file_stem().expect("a name").to_string_lossy();
        let Some(machine) = stem.strip_prefix("crash-") else { continue };

        let position = usize::from(std::fs::read(&path).expect("an input")[0]);
        assert_eq!(machines[position % machines.len()].name, machine, "the first byte of {stem}");
    }
}

#[test]
fn each_corpus_belongs_to_a_target() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus").read_dir().expect("the corpora");
    for corpus in corpora {
        let name = corpus.expect("a directory").file_name();
        assert!(targets().any(|(known, _)| known == name), "{} has no target", name.display());
    }
}

#[test]
fn cargo_fuzz_knows_each_target() {
    let read =
        |file: &str| std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file));
    let manifest = read("Cargo.toml").expect("the manifest");
    assert_eq!(manifest.matches("[[bin]]").count(), targets().count());
    for (name, _) in targets() {
        let file = format!("fuzz_targets/{name}.rs");
        assert!(
            manifest.contains(&format!("name = \"{name}\"\npath = \"{file}\"")),
            "fuzz/Cargo.toml lacks {name}"
        );
        assert!(
            read(&file).is_ok_and(|code| code.contains(&format!("::{name}"))),
            "{file} runs another target"
        );
    }
}
