//! Follows the events of an application, from an index on.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream};
use quorate::{CommandIndex, Event};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::{Access, RETRY_DELAY, unexpected_answer};
use crate::error::{Error, ErrorKind};
use crate::replica::ClientHandle;
use crate::replica::types::call::Answer;
use crate::sync::lock;

/// The [events](quorate::Event) under a key, with values of the type `T`, in the order of the log. A watch
/// neither misses nor repeats an event, even when its client moves to another node. A watch that is not
/// polled has at most one request waiting at its node.
///
/// A watch is also a [`Stream`] of the results of [`next`](Self::next). The stream ends after an error from
/// which the watch cannot continue.
#[derive(derive_more::Debug)]
#[debug("Watch({:?} after {})", self.key, self.after)]
pub struct Watch<T> {
    access: Arc<Access>,
    key: String,
    /// The next request asks for the events after this entry. Earlier events were returned already, or wait
    /// in `received`.
    after: CommandIndex,
    received: VecDeque<(CommandIndex, Event)>,
    /// The request for further events. The mutex only makes the watch `Sync`.
    request: Option<Mutex<BoxFuture<'static, Result<Answer, Error>>>>,
    /// The stream has returned its last error.
    has_ended: bool,
    value: PhantomData<fn() -> T>,
}

/// An event that a [`Watch`] has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watched<T> {
    /// The entry that has caused the event. One entry may cause several events.
    pub index: CommandIndex,
    /// The full key of the event.
    pub key: String,
    /// The value that the application has emitted, decoded as a `T`.
    pub value: T,
}

impl<S> ClientHandle<S> {
    /// Follows the events of all entries after `after`. A `key` that is empty or ends with a slash covers all
    /// keys that begin with it. Pass the index that your last read or command has returned, or the result of
    /// [`index`](Self::index). A watch from an index that the node has not reached waits for it.
    pub fn watch<T: Serialize + DeserializeOwned>(
        &self,
        key: impl Into<String>,
        after: CommandIndex,
    ) -> Watch<T> {
        Watch {
            access: Arc::clone(&self.access),
            key: key.into(),
            after,
            received: VecDeque::new(),
            request: None,
            has_ended: false,
            value: PhantomData,
        }
    }
}

impl<T: Serialize + DeserializeOwned> Watch<T> {
    /// Waits for the next event. The future may be dropped at any time, as in a `select!` loop: no event is
    /// lost, and the next call continues with the same request.
    ///
    /// # Errors
    /// - [`ErrorKind::Unavailable`] or [`ErrorKind::Overloaded`]: no node has served the watch for a timeout.
    ///   Call again to keep waiting.
    /// - [`ErrorKind::TooOld`]: the next events are not known any more, or the cluster was restored. A node
    ///   has the last 16 MiB of those since it has opened or restored its state.
    /// - [`ErrorKind::Encoding`]: the value could not be encoded, or is no `T` with the same names of
    ///   fields and variants. The next call continues after that event.
    /// - Any other error ends all requests, as when the node has stopped or this client is outdated.
    pub async fn next(&mut self) -> Result<Watched<T>, Error> {
        poll_fn(|context| self.poll_event(context)).await
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Result<Watched<T>, Error>> {
        // Bounded by the life of the node or the client.
        loop {
            if let Some((index, event)) = self.received.pop_front() {
                return Poll::Ready(Self::decode(index, &event));
            }
            ready!(self.poll_batch(context))?;
        }
    }

    /// Waits for the next batch of events, and buffers it in `received`.
    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        // A request outlives the future that has made it.
        let request = self.request.get_or_insert_with(|| {
            Mutex::new(Arc::clone(&self.access).events(self.key.clone(), self.after).boxed())
        });
        let answer = ready!(lock(request).poll_unpin(context));
        self.request = None;

        let Answer::Events { through, events, .. } = answer? else {
            return Poll::Ready(Err(unexpected_answer()));
        };
        self.after = through;
        self.received = events.into();
        Poll::Ready(Ok(()))
    }

    fn decode(index: CommandIndex, event: &Event) -> Result<Watched<T>, Error> {
        let value = event.value().map_err(|cause| {
            let context = format!("the event {:?} of entry {} cannot be read", event.key(), index.get());
            Error::caused_by(ErrorKind::Encoding, cause).context(context)
        })?;
        Ok(Watched { index, key: event.key().into(), value })
    }

    /// The last entry whose events were all returned. A new watch after it misses nothing.
    #[must_use]
    pub fn index(&self) -> CommandIndex {
        self.received.front().map_or(self.after, |(next, _)| CommandIndex::new(next.get().saturating_sub(1)))
    }
}

impl<T: Serialize + DeserializeOwned> Stream for Watch<T> {
    type Item = Result<Watched<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }

        // A consumer that skips errors would otherwise spin on one that lasts.
        let is_final = |error: &Error| !error.kind().is_transient() && error.kind() != ErrorKind::Encoding;
        let result = ready!(self.poll_event(context));
        self.has_ended = result.as_ref().is_err_and(is_final);
        Poll::Ready(Some(result))
    }
}

impl Access {
    /// Asks for the events under `key` after the entry `after`. While the cluster is unavailable, retries
    /// until the timeout.
    async fn events(self: Arc<Self>, key: String, after: CommandIndex) -> Result<Answer, Error> {
        let deadline = self.tasks.now().after(self.timeout);

        loop {
            let error = match self.port.events(key.clone(), after, self.timeout / 2).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            if error.kind() == ErrorKind::Restored {
                return Err(Error::caused_by(ErrorKind::TooOld, error));
            }
            if !error.kind().is_transient() || self.tasks.now() >= deadline {
                return Err(error);
            }
            self.tasks.sleep(RETRY_DELAY).await;
        }
    }
}
