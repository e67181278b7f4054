//! Signals that stop a node.

use std::io;
use tokio::signal::unix::{SignalKind, signal};

/// Handles SIGINT and SIGTERM from now on. The future completes at the first such signal.
pub(crate) fn requested() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => (),
            _ = terminate.recv() => (),
        }
    })
}
