//! The command `quorate-sim`.

use quorate_server_sim::machines;
use serde_json::Value;
use std::process::{Command, Output};

fn quorate_sim(arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
    command.args(arguments.split(' ')).output().expect("the command starts")
}

fn summary(arguments: &str) -> Value {
    serde_json::from_slice(&quorate_sim(&format!("{arguments} --output json")).stdout).expect("a JSON object")
}

#[test]
fn summary_can_be_json() {
    let summary = summary("--workload commit --nodes 3 --seeds 2");
    assert_eq!((&summary["seeds"], &summary["violations"]), (&2.into(), &Value::Array(Vec::new())));
}

#[test]
fn seed_draws_a_number_of_nodes_that_repeats_its_run() {
    let drawn = |seed| {
        let digest =
            |nodes: &str| summary(&format!("--workload mutex --seed {seed}{nodes}"))["digest"].take();
        let wanted = digest("");
        (1..=7).find(|nodes| digest(&format!(" --nodes {nodes}")) == wanted).expect("an equal run")
    };
    let first = drawn(0);
    assert!((1..20).any(|seed| drawn(seed) != first));
}

#[test]
fn search_without_a_last_seed_ends_with_its_time() {
    assert_eq!(summary("--workload mutex --seeds 7.. --seconds 0 --jobs 2")["seeds"], 1);
    assert_eq!(summary("--workload mutex --seeds 7..9 --seconds 9999")["seeds"], 2);
    assert_eq!(quorate_sim("--seeds 7..").status.code(), Some(2));
}

#[test]
fn list_names_each_machine() {
    let output = quorate_sim("--list");
    let names = String::from_utf8(output.stdout).expect("text");
    assert!(output.status.success() && names.lines().eq(machines().map(|workload| workload.name)));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn history_is_written_or_rejected() {
    let file = std::env::temp_dir().join(format!("quorate-sim-history-{}", std::process::id()));
    for workload in machines() {
        let output =
            quorate_sim(&format!("--workload {workload} --nodes 3 --seed 5 --history {}", file.display()));
        let errors = String::from_utf8(output.stderr).expect("text");
        if workload.name == "lock" {
            assert!(output.status.success(), "{errors}");
            let history = std::fs::read_to_string(&file).expect("the history was written");
            std::fs::remove_file(&file).expect("the history was written");
            assert!(history.lines().count() > 3, "{history}");
        } else {
            assert_eq!(output.status.code(), Some(2), "{errors}");
            assert!(errors.contains("only the clients of --workload lock record one"), "{errors}");
            assert!(!file.exists(), "{workload} wrote a history");
        }
    }
}

#[test]
fn search_fails_without_the_known_violation() {
    let search = |timeouts| quorate_sim(&format!("explore --workload three-phase --timeouts {timeouts}"));
    assert!(search(3).status.success());
    let output = search(0);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && text.contains("without the known violation"), "{text}");
}

/// The example of `docs/testing/reference/simulator.md`.
#[test]
fn report_names_the_partition_that_loses_pre_commit() {
    let page = format!("{}/split.html", env!("CARGO_TARGET_TMPDIR"));
    let output = quorate_sim(&format!("--workload three-phase --nodes 5 --seed 4 --report {page}"));
    let text = Vec::from_iter(String::from_utf8_lossy(&output.stderr).split_whitespace()).join(" ");
    for part in [", 1 fault ", "a partition cuts", "so the messages PreCommit", "the same run passes"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn closed_pipe_changes_nothing() {
    for arguments in ["--list", "--seeds 1 --nodes 3", "--seed 1 --nodes 1 --trace /dev/stdout"] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
        let output = command.args(arguments.split(' ')).stdout(writer).output().expect("it starts");
        assert!(output.status.success() && output.stderr.is_empty(), "{arguments}: {output:?}");
    }
}

#[test]
fn trace_becomes_a_page_unless_it_has_another_version() {
    let [trace, page] =
        ["trace.jsonl", "trace.html"].map(|name| format!("{}/{name}", env!("CARGO_TARGET_TMPDIR")));
    let view = || quorate_sim(&format!("view {trace} --report {page}"));
    assert!(quorate_sim(&format!("--workload bully --nodes 3 --seed 1 --trace {trace}")).status.success());
    assert!(
        view().status.success()
            && std::fs::read_to_string(&page).is_ok_and(|page| page.contains("page-data"))
    );
    std::fs::write(&trace, "{\"version\":9}\n").expect("it can be written");
    let refused = view();
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("it has version 9"), "{refused:?}");
}

#[test]
fn output_replaces_only_a_file_of_its_kind() {
    let options =
        [("trace", "txt"), ("trace", "jsonl"), ("history", "log"), ("steps", "tla"), ("report", "html")];
    let path = |extension| format!("{}/replaced.{extension}", env!("CARGO_TARGET_TMPDIR"));
    let run = |options: &str| quorate_sim(&format!("--workload lock --nodes 1 --seed 1{options}"));

    for (option, extension) in options {
        std::fs::write(path(extension), "notes").expect("it can be written");
        assert_eq!(run(&format!(" --{option} {}", path(extension))).status.code(), Some(2));
        assert_eq!(std::fs::read(path(extension)).expect("it is there"), b"notes");
        std::fs::remove_file(path(extension)).expect("it is there");
    }

    let all = String::from_iter(
        options[1..].iter().map(|(option, extension)| format!(" --{option} {}", path(extension))),
    );
    for options in [all, format!(" --trace {}", path("txt"))] {
        assert!(run(&options).status.success());
        assert!(run(&options).status.success(), "the files are of the right kinds");
    }
}

#[test]
fn trace_of_whole_nodes_is_replaced_too() {
    let path = format!("{}/whole-nodes.txt", env!("CARGO_TARGET_TMPDIR"));
    for _ in 0..2 {
        let output = quorate_sim(&format!("--workload services --nodes 3 --seed 1 --trace {path}"));
        assert!(output.status.success(), "{output:?}");
    }
}
