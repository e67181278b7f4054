//! The command line, the load and the state that all programs of `compare.py` share.
//!
//! A program reads one request from each line of its input, and answers it with one line of JSON. `is-leader`
//! asks for the role of a node, and `OPERATION BYTES SECONDS` runs a [`Load`].

mod arguments;
mod measure;
mod table;
mod watchers;

pub use arguments::Arguments;
pub use measure::{Call, Figures, Load};
pub use table::{Put, Table};
pub use watchers::{WATCHES, Watchers};

use serde_json::json;

pub type Error = Box<dyn std::error::Error + Send + Sync>;
pub type Result<T = ()> = std::result::Result<T, Error>;

/// The statement of a transaction in each of its two databases.
pub const UPDATE: &str = "UPDATE notes SET version = version + 1, note = $2 WHERE id = $1";

/// Answers requests until the input ends. An operation that fails ends its load, whose answer is the error.
pub async fn serve(
    arguments: &Arguments,
    is_leader: impl Fn() -> bool,
    run: impl AsyncFn(Load) -> Result<Figures>,
) -> Result {
    let next_line = || tokio::task::spawn_blocking(|| std::io::stdin().lines().next());

    while let Some(line) = next_line().await?.transpose()? {
        let answer = if line == "is-leader" {
            json!(is_leader())
        } else {
            match run(Load::parse(&line, arguments.callers)?).await {
                Ok(figures) => json!(figures),
                Err(error) => json!({ "error": error.to_string() }),
            }
        };
        println!("{answer}");
    }
    Ok(())
}

/// Keeps a value until the process ends, so that callers share it without counting references.
pub fn leak<T>(value: T) -> &'static T {
    Box::leak(Box::new(value))
}

/// Fails unless a read has returned as many bytes as the load writes.
pub fn check_length(bytes: usize, call: &Call) -> Result {
    if bytes == call.value.len() { Ok(()) } else { Err(format!("a read has returned {bytes} bytes").into()) }
}
