//! Passes the requests of other tasks to the one that runs a board.

use crate::turns::Turns;
use core::cell::RefCell;
use embassy_sync::blocking_mutex::{CriticalSectionMutex, raw::CriticalSectionRawMutex};
use embassy_sync::signal::Signal;
use quorate::{Application, Rng};
use quorate_radio::{CommandError, Request, Response};

/// A value with the number of its request.
type Ticketed<T> = (u32, T);

enum Task {
    Starting,
    Running(Rng),
    Stopped,
}

/// What a [`Voter`](crate::Voter) and a [`Client`](crate::Client) have in common, for code that works with
/// either.
pub struct Handle<A: Application> {
    /// The number of a turn tells the response to a cancelled request from that to the next.
    turns: Turns,
    request: Signal<CriticalSectionRawMutex, Ticketed<Request<A::Command>>>,
    response: Signal<CriticalSectionRawMutex, Option<Ticketed<Response<A::Reply>>>>,
    task: CriticalSectionMutex<RefCell<Task>>,
}

impl<A: Application> Handle<A> {
    pub(crate) const fn new() -> Self {
        let task = CriticalSectionMutex::new(RefCell::new(Task::Starting));
        Self { turns: Turns::new(), request: Signal::new(), response: Signal::new(), task }
    }

    /// Applies a command on all members, once, and returns its reply.
    ///
    /// The commands of a board take turns in order, and wait until it runs. If the future is dropped, the
    /// command may take effect all the same, but not after a later one.
    ///
    /// # Errors
    /// No majority has answered within 28 heartbeats or 5 s, whichever is more; the command is invalid; or
    /// the board has stopped.
    pub async fn command(&self, command: A::Command) -> Result<A::Reply, CommandError> {
        match self.call(Request::Command(command)).await {
            Response::Applied(_, reply) => Ok(reply),
            Response::Failed(error) => Err(error),
            Response::LastNotification(_) | Response::Joining(_) => Err(CommandError::Invalid),
        }
    }

    pub(crate) async fn call(&self, request: Request<A::Command>) -> Response<A::Reply> {
        let turn = self.turns.take().await;
        self.request.signal((turn.number, request));
        while !self.with_task(|task| matches!(task, Task::Stopped)) {
            if let Some((_, response)) =
                self.response.wait().await.filter(|(answered, _)| *answered == turn.number)
            {
                return response;
            }
        }
        self.request.reset();
        Response::Failed(CommandError::Stopped)
    }

    /// A number that no other call on any board returns, once the board runs.
    pub(crate) fn unique(&self) -> Option<u64> {
        self.with_task(|task| if let Task::Running(rng) = task { Some(rng.next()) } else { None })
    }

    /// Marks the board as running until the result is dropped.
    pub(crate) fn start(&self) -> Running<'_, A> {
        self.with_task(|task| *task = Task::Starting);
        Running(self)
    }

    pub(crate) fn on_started(&self, mut rng: Rng) {
        // The board uses the first numbers itself.
        let rng = Rng::new(!rng.next());
        self.with_task(|task| *task = Task::Running(rng));
    }

    pub(crate) fn next_request(&self) -> impl Future<Output = Ticketed<Request<A::Command>>> {
        self.request.wait()
    }

    pub(crate) fn respond(&self, ticket: u32, response: Option<Response<A::Reply>>) {
        if let Some(response) = response {
            self.response.signal(Some((ticket, response)));
        }
    }

    fn with_task<T>(&self, access: impl FnOnce(&mut Task) -> T) -> T {
        self.task.lock(|task| access(&mut task.borrow_mut()))
    }
}

pub(crate) struct Running<'h, A: Application>(&'h Handle<A>);

impl<A: Application> Drop for Running<'_, A> {
    fn drop(&mut self) {
        self.0.with_task(|task| *task = Task::Stopped);
        self.0.response.signal(None);
    }
}
