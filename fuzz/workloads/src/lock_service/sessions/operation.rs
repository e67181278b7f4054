//! Operations that run on a node, as futures that the workload polls by hand.

use super::workload::Table;
use quorate::lock_service::{
    Attempt, Grant, LockStatus, Name, Query, QueryReply, Reply, SessionId, Token, Wait,
};
use quorate::replicated::{Outcome, Request};
use quorate::{GroupId, NodeId};
use quorate_kv::lock_sessions::{LockGroups, LockSessions, SubsessionCache, with_attempt};
use quorate_kv::service::LockCommand as Command;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// The group of a lock, and the primary group of a client's number.
pub(super) fn group_of(name: &[u8], groups: u64) -> GroupId {
    GroupId::new(name.last().map_or(0, |last| u64::from(*last)) % groups)
}

/// No reply: the node refused the request, or does not know its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unavailable;

/// The place for the outcome of a step.
pub(super) type Slot = Rc<RefCell<Option<Result<Outcome<Table>, Unavailable>>>>;

/// The event that an operation waits for.
pub(super) enum Step {
    /// A request to a group.
    Request(GroupId, Request<Table>),
    /// Some time, after which the operation looks for the end of its wait.
    Pause,
}

/// New steps of an operation.
type Steps = Rc<RefCell<Vec<(Step, Slot)>>>;

/// What a node does for a client.
#[derive(Clone, Debug)]
pub(super) enum Work {
    Command(Command),
    /// Acquires several locks, or none.
    AcquireAll {
        session: SessionId,
        names: Vec<Name>,
        wait: Wait,
    },
    /// Undoes the operation with this ID, whose client has disconnected.
    Abandon {
        session: SessionId,
        names: Vec<Name>,
        attempt: u64,
    },
}

impl Work {
    /// The session and the locks that it requests.
    pub(super) fn acquires(&self) -> Option<(SessionId, Vec<Name>)> {
        match self {
            Self::Command(command) => command.acquires().map(|(session, name)| (session, vec![name.clone()])),
            Self::AcquireAll { session, names, .. } => Some((*session, names.clone())),
            Self::Abandon { .. } => None,
        }
    }
}

/// The result of an operation.
#[derive(Debug)]
pub(super) enum WorkResult {
    Reply(Reply),
    /// The tokens of several locks.
    Granted(Vec<Token>),
}

/// An operation of a client on one node.
pub(super) struct Operation {
    pub(super) node: NodeId,
    pub(super) work: Work,
    steps: Steps,
    future: Pin<Box<dyn Future<Output = Result<WorkResult, Unavailable>>>>,
}

impl Operation {
    pub(super) fn new(
        id: u64,
        node: NodeId,
        groups: u64,
        cache: Rc<RefCell<SubsessionCache>>,
        work: Work,
    ) -> Self {
        let steps = Steps::default();
        let sessions = LockSessions::new(NodeGroups { groups, cache, steps: Rc::clone(&steps) });
        let executed = work.clone();
        let future = Box::pin(async move {
            match executed {
                Work::Command(command) => {
                    let command = with_attempt(command, Attempt { id, grant: Grant::Final });
                    sessions.execute(command).await.map(WorkResult::Reply)
                }
                Work::AcquireAll { session, names, wait } => {
                    let granted = sessions.acquire_all(session, &names, id, || wait).await?;
                    Ok(granted.map_or_else(WorkResult::Reply, WorkResult::Granted))
                }
                Work::Abandon { session, names, attempt } => {
                    sessions.abandon(session, &names, attempt).await?;
                    Ok(WorkResult::Reply(Reply::Cancelled))
                }
            }
        });
        Self { node, work, steps, future }
    }

    /// Continues the operation until it waits for its steps.
    pub(super) fn poll(&mut self) -> Poll<Result<WorkResult, Unavailable>> {
        self.future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    }

    /// Returns the steps that the operation has started since the last call.
    pub(super) fn take_steps(&self) -> Vec<(Step, Slot)> {
        self.steps.take()
    }
}

/// The lock tables as an operation reaches them through its node.
struct NodeGroups {
    groups: u64,
    cache: Rc<RefCell<SubsessionCache>>,
    steps: Steps,
}

impl NodeGroups {
    async fn run(&self, step: Step) -> Result<Outcome<Table>, Unavailable> {
        let slot = Slot::default();
        self.steps.borrow_mut().push((step, Rc::clone(&slot)));
        poll_fn(|_| slot.borrow_mut().take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Waits until a session waits no more. Returns whether it holds the lock.
    async fn wait_for_grant(
        &self,
        group: GroupId,
        session: SessionId,
        name: &Name,
    ) -> Result<bool, Unavailable> {
        loop {
            // It has no outcome.
            let _ = self.run(Step::Pause).await;
            match self.query(group, Query::Status { session, name: name.clone() }).await? {
                QueryReply::Status(LockStatus::Waiting { .. }) => {}
                status => return Ok(matches!(status, QueryReply::Status(LockStatus::Held(_)))),
            }
        }
    }
}

impl LockGroups for NodeGroups {
    type Error = Unavailable;

    fn count(&self) -> u64 {
        self.groups
    }

    fn group_of(&self, name: &[u8]) -> GroupId {
        group_of(name, self.groups)
    }

    async fn command(&self, group: GroupId, command: Command) -> Result<Reply, Unavailable> {
        loop {
            let outcome = self.run(Step::Request(group, Request::Command(command.clone()))).await?;
            let Outcome::Applied { reply, .. } = outcome else { return Err(Unavailable) };
            let (Some((session, name)), Reply::Queued { .. }) = (command.acquires(), &reply) else {
                return Ok(reply);
            };
            // The grant may be the tentative one of another attempt, so the request is repeated to get the
            // token.
            if !self.wait_for_grant(group, session, name).await? {
                let is_open =
                    self.query(group, Query::Session { session }).await? != QueryReply::Session(None);
                return Ok(if is_open { Reply::Held } else { Reply::SessionExpired });
            }
        }
    }

    async fn query(&self, group: GroupId, query: Query) -> Result<QueryReply, Unavailable> {
        match self.run(Step::Request(group, Request::Query(query))).await? {
            Outcome::Queried(reply) => Ok(reply),
            _ => Err(Unavailable),
        }
    }

    fn cache<T>(&self, access: impl FnOnce(&mut SubsessionCache) -> T) -> T {
        access(&mut self.cache.borrow_mut())
    }
}
