//! The `quorate` command: runs nodes, and commands that are clients of them.

/// Like `std::println`, but ignores errors. The standard macro panics on a closed pipe, as in
/// `quorate status | head -n 1`.
macro_rules! println {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($text)*);
    }};
}

/// Like `std::eprintln`, but ignores errors.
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
