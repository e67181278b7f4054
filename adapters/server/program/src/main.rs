//! The `quorate` command: runs nodes, and commands that are clients of them.

/// Prints a line. The standard macro panics if nobody reads the output, as in `quorate status | head -n 1`.
macro_rules! println {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($text)*);
    }};
}

/// The same for standard error.
macro_rules! eprintln {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($text)*);
    }};
}

mod cli;

fn main() -> std::process::ExitCode {
    cli::main()
}
