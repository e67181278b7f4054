//! The requests of a client's callers, and the callers while they wait.

use std::borrow::Cow;
use std::collections::BTreeMap;

use futures_channel::oneshot;
use quorate::exactly_once::sequencer::Encoded;

use crate::error::Error;
use crate::replica::types::call::{Answer, Call};
use crate::replica::types::parcel::Parcel;
use crate::sync::Joinable;

/// The most commands or queries of a run. With more callers, the cluster works on one run while the client
/// encodes the next. Shorter runs lose more by their messages and syncs than that overlap gains.
pub(super) const MAX_RUN: usize = 256;
/// A larger command or query travels alone. The parts of a run count with its average size, so this bounds
/// how far the limits in bytes can be off.
const MAX_JOINED_BYTES: usize = 2 << 10;

pub(crate) type Caller = oneshot::Sender<Result<Answer, Error>>;

/// A call for a [`Remote`](super::Remote), with a caller for each of its requests.
#[derive(derive_more::Debug)]
#[debug("RemoteRequest")]
pub struct RemoteRequest(pub(in crate::replica) Call, pub(in crate::replica) Vec<Caller>);

pub(super) fn fail(callers: impl IntoIterator<Item = Caller>, error: &Error) {
    for caller in callers {
        // This fails only if the caller has left.
        let _ = caller.send(Err(error.clone()));
    }
}

impl Joinable<RemoteRequest> for (Encoded, Caller) {
    fn follows(&self, RemoteRequest(call, _): &RemoteRequest) -> bool {
        matches!(call, Call::Commands(_))
    }

    fn join(self, RemoteRequest(call, callers): &mut RemoteRequest) -> Result<(), Self> {
        let Call::Commands(run) = call else { return Err(self) };
        let has_small_commands = run.count() > 1 || run.size_bytes() <= MAX_JOINED_BYTES;
        let are_small = has_small_commands && self.0.bytes.len() <= MAX_JOINED_BYTES;
        let has_joined = callers.len() < MAX_RUN && are_small && run.try_push(&self.0);
        if !has_joined {
            return Err(self);
        }
        callers.push(self.1);
        Ok(())
    }

    fn alone(self) -> RemoteRequest {
        let (command, caller) = self;
        RemoteRequest(Call::Commands(command.into()), vec![caller])
    }
}

/// A query with its name.
impl Joinable<RemoteRequest> for ((&'static str, Parcel), Caller) {
    fn follows(&self, RemoteRequest(call, _): &RemoteRequest) -> bool {
        let ((own_name, _), _) = self;
        matches!(call, Call::Queries(name, _) if name == own_name)
    }

    fn join(self, RemoteRequest(call, callers): &mut RemoteRequest) -> Result<(), Self> {
        let Call::Queries(_, queries) = call else { return Err(self) };
        let ((name, query), caller) = self;
        let are_small = [&queries[0], &query].iter().all(|query| query.bytes.len() <= MAX_JOINED_BYTES);
        if callers.len() >= MAX_RUN || !are_small {
            return Err(((name, query), caller));
        }

        queries.push(query);
        callers.push(caller);
        Ok(())
    }

    fn alone(self) -> RemoteRequest {
        let ((name, query), caller) = self;
        RemoteRequest(Call::Queries(Cow::Borrowed(name), vec![query]), vec![caller])
    }
}

/// Any other call.
impl Joinable<RemoteRequest> for (Call, Caller) {
    fn follows(&self, _: &RemoteRequest) -> bool {
        false
    }

    fn join(self, _: &mut RemoteRequest) -> Result<(), Self> {
        Err(self)
    }

    fn alone(self) -> RemoteRequest {
        let (call, caller) = self;
        RemoteRequest(call, vec![caller])
    }
}

/// The callers whose requests the session has accepted. The session limits their number.
#[derive(Default)]
pub(super) struct Callers {
    /// By the number of the first request.
    runs: BTreeMap<u64, WaitingRun>,
    count: usize,
}

struct WaitingRun {
    /// `None` for a caller whose request has ended.
    callers: Vec<Option<Caller>>,
    count: usize,
    /// The requests may change the state or the lock table.
    is_write: bool,
}

impl Callers {
    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// Adds the callers of the requests from the number `first` on.
    pub(super) fn add(&mut self, first: u64, callers: Vec<Caller>, is_write: bool) {
        let count = callers.len();
        self.count += count;
        self.runs
            .insert(first, WaitingRun { callers: callers.into_iter().map(Some).collect(), count, is_write });
    }

    /// Removes the caller of a request. Also returns whether the request is a write.
    pub(super) fn remove(&mut self, number: u64) -> Option<(Caller, bool)> {
        let (&first, run) = self.runs.range_mut(..=number).next_back()?;
        let caller = run.callers.get_mut(usize::try_from(number - first).ok()?)?.take()?;
        let is_write = run.is_write;

        self.count -= 1;
        run.count -= 1;
        if run.count == 0 {
            self.runs.remove(&first);
        }
        Some((caller, is_write))
    }

    /// The numbers of the requests whose callers satisfy `is_selected`.
    pub(super) fn numbers(&self, is_selected: impl Fn(&Caller) -> bool) -> Vec<u64> {
        let callers = self.runs.iter().flat_map(|(first, run)| (*first..).zip(&run.callers));
        callers
            .filter(|(_, caller)| caller.as_ref().is_some_and(&is_selected))
            .map(|(number, _)| number)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::sync::Inbox;

    #[test]
    fn only_small_commands_share_a_run() {
        let inbox = Inbox::<(), RemoteRequest>::new(2 * MAX_RUN);
        for size_bytes in [1, 1, 9_000, 1].into_iter().chain([1; MAX_RUN]) {
            let command = Encoded { version: 1, bytes: vec![0; size_bytes].into(), id: None, fence: None };
            let (caller, _): (Caller, _) = oneshot::channel();
            assert!(inbox.try_join((command, caller)).is_ok());
        }

        let mut runs = Vec::new();
        inbox.take(Waker::noop(), &mut Vec::new(), &mut runs, usize::MAX);
        assert_eq!(
            Vec::from_iter(runs.iter().map(|RemoteRequest(call, _)| call.count())),
            [2, 1, MAX_RUN, 1]
        );
    }
}
