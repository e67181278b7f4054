//! The `quorate` command: runs nodes, and commands that are clients of them.

/// Like `std::println`, but escapes each line, and ignores errors. The standard macro panics on a closed
/// pipe, as in `quorate status | head -n 1`.
macro_rules! println {
    ($($text:tt)*) => {
        $crate::cli::streams::print($crate::cli::escape::escape_lines(format_args!($($text)*)))
    };
}

/// Like `std::eprintln`, but escapes the message, which is thus one line, and ignores errors.
macro_rules! eprintln {
    ($($text:tt)*) => {
        $crate::cli::streams::print_error($crate::cli::escape::escape(format_args!($($text)*)))
    };
}

mod cli;

fn main() -> std::process::ExitCode {
    cli::main()
}
