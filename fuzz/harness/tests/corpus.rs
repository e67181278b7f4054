//! Replays the corpus of each target: inputs that reached new code while fuzzing.

use quorate_fuzz_harness::{Target, replay, targets};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Runs a world with few and with many faults, so that a new machine is tested before it has a corpus.
fn run_generated_inputs(target: &Target) {
    for step in 0..8_u32 {
        let input: Vec<u8> = (0..2_000_u32).map(|at| (at * step) as u8).collect();
        target.run(&input);
    }
}

fn check(target: &Target) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus").join(target.name());
    let is_world = matches!(target, Target::World(_));
    if is_world {
        run_generated_inputs(target);
    }
    let count = if corpus.exists() { replay(target, [corpus]) } else { 0 };
    assert!(is_world || count > 5, "the corpus of {} has only {count} inputs", target.name());
}

#[test]
#[ignore = "slow: .ci/run runs it"]
fn corpus_reveals_no_defect() {
    let next = AtomicUsize::new(0);
    let check_targets = || {
        while let Some(target) = targets().nth(next.fetch_add(1, Ordering::Relaxed)) {
            check(&target);
        }
    };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| (0..threads).for_each(|_| _ = scope.spawn(check_targets)));
}

#[test]
fn each_corpus_belongs_to_a_target() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus").read_dir().expect("the corpora");
    for corpus in corpora {
        let name = corpus.expect("a directory").file_name();
        assert!(targets().any(|target| target.name() == name), "{} has no target", name.display());
    }
}

#[test]
fn cargo_fuzz_knows_each_target() {
    let read =
        |file: &str| std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file));
    let manifest = read("Cargo.toml").expect("the manifest");
    assert_eq!(manifest.matches("[[bin]]").count(), targets().count());
    for name in targets().map(|target| target.name()) {
        let file = format!("fuzz_targets/{name}.rs");
        assert!(
            manifest.contains(&format!("name = \"{name}\"\npath = \"{file}\"")),
            "fuzz/Cargo.toml lacks {name}"
        );
        assert!(
            read(&file).is_ok_and(
                |code| code.contains(&format!("Target = quorate_fuzz_harness::target(\"{name}\")"))
            ),
            "{file} does not choose its target in a constant"
        );
    }
}
