//! `quorate explain`: problems that need an operator, by the codes that log lines and alerts name.

use crate::cli::arguments::ExplainArgs;
use crate::cli::output::Format;
use serde::{Deserialize, Serialize};

/// A condition that needs an operator.
#[derive(Debug, Serialize, Deserialize)]
struct Problem {
    code: String,
    /// The name of the problem's alert in `monitoring/alerts.yml`, or empty.
    alert: String,
    summary: String,
    cause: String,
    remedy: String,
}

/// The contents of `problems.toml`.
#[derive(Deserialize)]
struct Catalog {
    problem: Vec<Problem>,
}

/// Explains a code, or lists all of them.
pub(crate) fn explain(arguments: &ExplainArgs) -> Result<(), String> {
    let ExplainArgs { code, output } = arguments;
    let matches_code = |problem: &&Problem| {
        let names = [&problem.code, &problem.alert];
        code.as_ref().is_none_or(|code| names.iter().any(|name| code.eq_ignore_ascii_case(name)))
    };
    let catalog: Catalog = toml::from_str(include_str!("problems.toml")).expect("a test lists all codes");
    let matching: Vec<_> = catalog.problem.iter().filter(matches_code).collect();

    match (output.format, &matching[..]) {
        (_, []) => return Err("unknown code; `quorate explain` lists all codes".to_owned()),
        (Format::Json, _) => println!("{}", serde_json::json!(matching)),
        (Format::Table, [Problem { code, summary, cause, remedy, .. }]) => {
            println!("{code}: {summary}\n\nCause:      {cause}\nWhat to do: {remedy}");
        }
        (Format::Table, _) => {
            for problem in &matching {
                println!("{}  {}", problem.code, problem.summary);
            }
        }
    }
    Ok(())
}
