//! Reads the history of one list from each line of JSON, and prints whether that history is linearizable.

use std::error::Error;

use serde::Deserialize;
use todc_utils::{Action, History, Specification, WGLChecker};

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "op", content = "value", rename_all = "lowercase")]
enum Operation {
    Append(u64),
    Read(Vec<u64>),
    Backup,
    Restore,
}

#[derive(Deserialize)]
struct Timed {
    call: f64,
    r#return: f64,
    #[serde(flatten)]
    operation: Operation,
}

/// The sequential model: a list, and its latest backup.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct List {
    items: Vec<u64>,
    backup: Vec<u64>,
}

impl Specification for List {
    type State = Self;
    type Operation = Operation;

    fn init() -> Self {
        Self::default()
    }

    fn apply(operation: &Operation, before: &Self) -> (bool, Self) {
        let mut after = before.clone();
        match operation {
            Operation::Append(item) => after.items.push(*item),
            Operation::Read(items) => return (*items == before.items, after),
            Operation::Backup => after.backup.clone_from(&before.items),
            Operation::Restore => after.items.clone_from(&before.backup),
        }
        (true, after)
    }
}

fn is_linearizable(history: Vec<Timed>) -> bool {
    let mut calls = Vec::new();
    let mut returns = Vec::new();
    for (process, timed) in history.into_iter().enumerate() {
        calls.push((timed.call, (process, Action::Call(timed.operation.clone()))));
        returns.push((timed.r#return, (process, Action::Response(timed.operation))));
    }

    // The sort is stable, so a call and a return at the same time are concurrent.
    let mut events = [calls, returns].concat();
    events.sort_by(|left, right| left.0.total_cmp(&right.0));

    let actions = events.into_iter().map(|(_, action)| action).collect();
    WGLChecker::<List>::is_linearizable(History::from_actions(actions))
}

fn main() -> Result<(), Box<dyn Error>> {
    for line in std::io::stdin().lines() {
        println!("{}", is_linearizable(serde_json::from_str(&line?)?));
    }
    Ok(())
}
