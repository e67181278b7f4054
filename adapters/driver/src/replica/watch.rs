//! Follows the events of an application, from an index on.

use std::collections::VecDeque;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use quorate::{ClusterId, Event, Index};
use serde::de::DeserializeOwned;

use super::call::{Answer, Call};
use super::client::{Access, RETRY_DELAY, undecodable};
use super::{ClientHandle, Error, ErrorKind};

/// The [events](quorate::Event) under a key, with values of the type `T`, in the order of the log. It misses
/// none and repeats none, also when its client moves to another node. While it is not polled, it costs its
/// node nothing.
pub struct Watch<T> {
    access: Arc<Access>,
    key: String,
    /// `received` has the rest of the events up to this entry.
    after: Index,
    cluster: Option<ClusterId>,
    received: VecDeque<(Index, Event)>,
    value: PhantomData<fn() -> T>,
}

/// An event that a [`Watch`] has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watched<T> {
    /// The entry that has caused it. An entry may cause several.
    pub index: Index,
    /// Its whole key.
    pub key: String,
    /// The value that the application has emitted, decoded as a `T`.
    pub value: T,
}

impl<T: DeserializeOwned> Watched<T> {
    fn decode(index: Index, event: &Event) -> Result<Self, Error> {
        let key = event.key().to_owned();
        match event.value() {
            Ok(value) => Ok(Self { index, key, value }),
            Err(cause) => {
                let message = format!("the event {key:?} of entry {} cannot be read: {cause}", index.get());
                Err(Error::new(ErrorKind::Encoding, message))
            }
        }
    }
}

impl<S> ClientHandle<S> {
    /// Follows the events of all entries after `after`. A `key` that is empty or ends with a slash covers all
    /// keys that begin with it. Take the index from the read or the command whose state you have, or from
    /// [`index`](Self::index). A watch from an index that the node has not reached waits for it.
    pub fn watch<T: DeserializeOwned>(&self, key: impl Into<String>, after: Index) -> Watch<T> {
        Watch {
            access: Arc::clone(&self.access),
            key: key.into(),
            after,
            cluster: None,
            received: VecDeque::new(),
            value: PhantomData,
        }
    }
}

impl<T: DeserializeOwned> Watch<T> {
    /// Waits for the next event, also through an outage. The future may be dropped at any time, and no event
    /// is lost then.
    ///
    /// # Errors
    /// [`ErrorKind::TooOld`] if the next events are not known any more. A node has the last 16 MiB of those
    /// since it has opened or restored its state. Or the node has stopped. [`ErrorKind::Encoding`] if the
    /// value could not be encoded, or is no `T`: the next call continues after that event.
    pub async fn next(&mut self) -> Result<Watched<T>, Error> {
        // Bounded by the life of the node or the client.
        loop {
            if let Some((index, event)) = self.received.pop_front() {
                return Watched::decode(index, &event);
            }
            let call =
                Call::Events { key: self.key.clone(), after: self.after, patience: self.access.timeout / 2 };
            match self.access.port.call(call).await {
                Ok(Answer::Events(cluster, ..)) if *self.cluster.get_or_insert(cluster) != cluster => {
                    return Err(Error::new(
                        ErrorKind::TooOld,
                        "the cluster was begun anew: read the state, and watch from its index",
                    ));
                }
                Ok(Answer::Events(_, through, events)) => {
                    (self.after, self.received) = (through, events.into())
                }
                Ok(Answer::Value(..) | Answer::Lock(_)) => return Err(undecodable()),
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    self.access.tasks.sleep(RETRY_DELAY).await
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The last entry whose events were all returned. A new watch after it misses nothing.
    #[must_use]
    pub fn index(&self) -> Index {
        self.received.front().map_or(self.after, |(next, _)| Index::new(next.get().saturating_sub(1)))
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Watch({:?} after {})", self.key, self.after)
    }
}
