//! The program, as a script sees it.

use serde_json::Value;
use std::process::{Command, Output};

fn run(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quorate-radio-sim")).args(arguments).output().expect("it starts")
}

#[test]
fn json_has_a_row_for_the_seed() {
    let output = run(&["run", "--seed", "1", "-o", "json"]);
    let rows: Vec<Value> = serde_json::from_slice(&output.stdout).expect("a list");

    assert!(output.status.success(), "{output:?}");
    assert_eq!(rows.len(), 1);
    assert_eq!(rows[0]["seed"], 1);
    assert!(rows[0]["results"].as_u64() > Some(0));
}

#[test]
fn impossible_loss_is_refused_with_its_range() {
    let output = run(&["run", "--loss", "100"]);

    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("0..=60"));
}
