//! The runtime on which a client renews its leases.

use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::oneshot;

/// Unlike a runtime of tokio, this value may be dropped in async code.
#[derive(Debug)]
pub(crate) struct Runtime {
    pub(crate) handle: Handle,
    _stop_on_drop: Option<oneshot::Sender<()>>,
}

impl Runtime {
    /// Starts a runtime on a thread of its own.
    pub(crate) fn start() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a new runtime");
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        std::thread::spawn(move || runtime.block_on(stopped));
        Self { handle, _stop_on_drop: Some(stop) }
    }

    /// One blocking call of the application can stop all timers of a multi-thread runtime, so a client avoids
    /// those. It shares a runtime with one thread, whose clock a test may have paused.
    pub(crate) fn for_caller() -> Self {
        let handle = Handle::current();
        if handle.runtime_flavor() == RuntimeFlavor::CurrentThread {
            Self { handle, _stop_on_drop: None }
        } else {
            Self::start()
        }
    }
}
