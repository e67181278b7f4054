//! The features of a replica work together in a crate that has only public items.
//!
//! Each scenario is written once. It runs on tokio and on threads, with a state in memory and one in redb,
//! and makes its requests through the handle of a node and through a `Client`.

mod states;

use std::net::TcpListener;
use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// Only a defect makes a scenario last this long.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(300);

#[path = "."]
mod on_tokio {
    use quorate_tokio as library;
    use quorate_tokio::Tokio as Runtime;
    use std::sync::LazyLock;

    mod scenarios;
    mod shards;

    fn wait<F: Future>(call: F) -> F::Output {
        static RUNTIME: LazyLock<tokio::runtime::Runtime> =
            LazyLock::new(|| tokio::runtime::Runtime::new().expect("threads start"));
        RUNTIME.block_on(call)
    }

    fn events(mut watch: library::Watch<u64>) -> impl Iterator<Item = crate::states::Event> {
        std::iter::repeat_with(move || wait(watch.next()))
    }
}

#[path = "."]
mod on_threads {
    use quorate_threads as library;
    use quorate_threads::Threads as Runtime;
    // These calls block, and a watch is an iterator.
    use std::convert::{identity as wait, identity as events};

    #[allow(clippy::duplicate_mod, reason = "the same code has to compile for both runtimes")]
    mod scenarios;
    #[allow(clippy::duplicate_mod, reason = "the same code has to compile for both runtimes")]
    mod shards;
}

/// The address of a host with nine free ports, below those that outgoing connections get.
fn free_host() -> String {
    let bind = |port: u16| TcpListener::bind(("127.0.0.1", port));
    for first in (16_000..17_000).step_by(10) {
        // The tenth port stays bound, and keeps the tests of all processes off the other nine.
        let Ok(reservation) = bind(first + 9) else { continue };
        std::mem::forget(reservation);

        if (first..first + 9).all(|port| bind(port).is_ok()) {
            return format!("127.0.0.1:{first}");
        }
    }
    panic!("no ports are free");
}

/// Fails instead of hanging if a call never returns.
fn run(scenario: fn()) {
    let (running, ended) = mpsc::channel::<()>();
    let thread = thread::spawn(move || {
        let _running = running;
        scenario();
    });

    assert_ne!(ended.recv_timeout(SCENARIO_TIMEOUT), Err(RecvTimeoutError::Timeout), "a call hangs");
    if let Err(panic) = thread.join() {
        resume_unwind(panic);
    }
}
