//! Claims about futures, tasks and the test cluster of `quorate-tokio`.

mod cancellation;
mod cluster;
mod turns;
