//! The error type of all subcommands.

/// Why a subcommand failed. `main` prints it for the user.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
