//! Claims about the driver on threads: those of every driver in `shared`, and its own.

mod driver;
mod groups;
mod interop;
#[path = "../../../driver/tests/claims/mod.rs"]
mod shared;
