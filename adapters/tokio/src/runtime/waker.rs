//! Wakes a node, whichever task runs it at the moment.
//!
//! A wake-up from a thread outside the runtime, such as that of the log, makes tokio wake two workers: one
//! that searches for the task, and one that continues the search. An event of the I/O driver wakes only the
//! worker that polls the sockets. So on Linux, such a thread signals an eventfd instead.

use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use futures_util::task::AtomicWaker;

pub(super) struct NodeWaker {
    task: AtomicWaker,
    /// `None` on a runtime with one worker, or if the process had no file descriptor left.
    #[cfg(target_os = "linux")]
    event: Option<linux::EventFd>,
}

impl NodeWaker {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            task: AtomicWaker::new(),
            #[cfg(target_os = "linux")]
            event: linux::EventFd::new(),
        })
    }

    /// Directs the next wake-up to the task of `context`. Returns the waker for the event loop.
    pub(super) fn register(self: &Arc<Self>, context: &mut Context<'_>) -> Waker {
        self.task.register(context.waker());
        #[cfg(target_os = "linux")]
        if let Some(event) = &self.event {
            event.register(context);
        }
        Waker::from(Arc::clone(self))
    }

    /// Ignores wake-ups until the next registration, because a turn follows anyway.
    pub(super) fn forget_task(&self) {
        self.task.take();
    }

    pub(super) fn wake_task(&self) {
        self.task.wake();
    }
}

impl Wake for NodeWaker {
    fn wake(self: Arc<Self>) {
        #[cfg(target_os = "linux")]
        if let Some(event) = &self.event
            && tokio::runtime::Handle::try_current().is_err()
        {
            return event.signal().unwrap_or_else(|_| self.task.wake());
        }
        self.task.wake();
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::os::fd::OwnedFd;
    use std::task::{Context, Poll};

    use rustix::event::{EventfdFlags, eventfd};
    use tokio::io::Interest;
    use tokio::io::unix::AsyncFd;

    /// Each write causes an edge-triggered event, so the counter is never read.
    pub(super) struct EventFd(AsyncFd<OwnedFd>);

    impl EventFd {
        #[allow(deprecated, reason = "it is deprecated for lack of I/O safety, which `OwnedFd` has")]
        pub(super) fn new() -> Option<Self> {
            if tokio::runtime::Handle::current().metrics().num_workers() == 1 {
                return None;
            }

            let descriptor = eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC).ok()?;
            AsyncFd::with_interest(descriptor, Interest::READABLE).ok().map(Self)
        }

        /// Discards earlier signals, and makes the next one wake `context`.
        pub(super) fn register(&self, context: &mut Context<'_>) {
            while let Poll::Ready(Ok(mut signalled)) = self.0.poll_read_ready(context) {
                signalled.clear_ready();
            }
        }

        pub(super) fn signal(&self) -> io::Result<()> {
            rustix::io::write(&self.0, &1_u64.to_ne_bytes())?;
            Ok(())
        }
    }
}
