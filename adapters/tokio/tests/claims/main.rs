//! Claims about the driver on tokio: those of every driver in `shared`, and its own.

mod addresses;
mod cancellation;
mod cluster;
mod driver;
#[path = "../../../driver/tests/claims/mod.rs"]
mod shared;
mod turns;
