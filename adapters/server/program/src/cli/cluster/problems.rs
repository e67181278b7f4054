//! `quorate explain`: problems that need an operator, by the codes that log lines and alerts name.

use crate::cli::arguments::ExplainArgs;
use crate::cli::output::Format;
use quorate_node::problem::{Explanation, Kind};

/// Explains a code, or lists all of them.
pub(crate) fn explain(arguments: &ExplainArgs) -> Result<(), String> {
    let ExplainArgs { code, output } = arguments;
    let matches_code = |problem: &Explanation| {
        let names = [problem.code, problem.alert];
        code.as_ref().is_none_or(|code| names.iter().any(|name| code.eq_ignore_ascii_case(name)))
    };
    let matching = Vec::from_iter(Kind::ALL.iter().map(|kind| kind.explanation()).filter(matches_code));

    match (output.format, &matching[..]) {
        (_, []) => return Err("unknown code; `quorate explain` lists all codes".to_owned()),
        (Format::Json, _) => println!("{}", serde_json::json!(matching)),
        (Format::Table, [Explanation { code, summary, cause, remedy, .. }]) => {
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
