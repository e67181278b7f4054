//! A lock's state as a Paxos register on several Redis servers (*stores*), each of which acts as an acceptor
//! (CASPaxos: D. Rystsov, 2018). The rules are in [`quorate::paxos::synod`].

use super::store::{Answer, Request, Store, Unusable};
use crate::cli::endpoint::Endpoint;
use futures_util::future::join_all;
use quorate::Rng;
use quorate::machine::quorum::{NodeSet, Quorum};
use quorate::paxos::lock::Lock;
use quorate::paxos::synod::{Ballot, Proposer, Reader};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

/// Longest pause after the first failed attempt. It doubles with each attempt, up to [`MAX_BACKOFF_MILLIS`].
const FIRST_BACKOFF_MILLIS: u64 = 10;
const MAX_BACKOFF_MILLIS: u64 = 320;

#[derive(Debug)]
struct StoreAnswer {
    number: u64,
    store: usize,
    answer: Result<Answer, String>,
}

/// A client of the stores.
#[derive(Debug)]
pub(super) struct Register {
    quorum: Quorum,
    rng: Rng,
    /// Number of this client as a proposer.
    proposer: u16,
    /// Highest ballot that this client has used or seen.
    highest: Ballot,
    /// The last value that a majority accepted from this client, with its ballot. That acceptance has
    /// reserved the next ballot, so the next change can skip phase 1.
    chosen: Option<(Ballot, Lock)>,
    /// The latest request, with its sequence number. The task of a slow store skips earlier requests.
    requests: watch::Sender<(u64, Request)>,
    answers: mpsc::Receiver<StoreAnswer>,
    /// The last error of each store that has not answered since.
    errors: BTreeMap<usize, String>,
}

impl Register {
    /// Connects to the stores.
    ///
    /// # Errors
    /// A store can forget, two stores are the same server, or fewer than a majority of them are usable.
    pub(super) async fn open(
        urls: &[Endpoint],
        lock: &str,
        store_timeout: Duration,
        mut rng: Rng,
    ) -> Result<Self, String> {
        let count = urls.len();
        if count > NodeSet::MAX_NODES {
            return Err(format!("--on lists {count} stores; {} are possible", NodeSet::MAX_NODES));
        }

        let mut stores: Vec<_> =
            urls.iter().map(|url| Store::new(url.clone(), lock, store_timeout)).collect();
        let checks = join_all(stores.iter_mut().map(Store::check)).await;
        let mut usable = NodeSet::EMPTY;
        let mut servers = BTreeMap::new();
        let mut errors = BTreeMap::new();
        for ((store_index, url), check) in urls.iter().enumerate().zip(checks) {
            match check {
                Ok(id) => {
                    usable.insert(store_index);
                    // A server that is listed twice would count twice towards a majority.
                    let Some(id) = id else { continue };
                    let same_server = servers.insert(id, url);
                    if let Some(earlier_url) = same_server {
                        return Err(format!(
                            "{earlier_url} and {url} are the same server or cluster; name independent ones"
                        ));
                    }
                }
                Err(Unusable::Forgetful(error)) => return Err(error),
                Err(Unusable::Failed(error)) => {
                    errors.insert(store_index, error);
                }
            }
        }

        let quorum = Quorum::new(NodeSet::first(count));
        let (requests, _) = watch::channel((0, Request::Read));
        let (answer_sender, answers) = mpsc::channel(count);
        let proposer = rng.next() as u16;
        let register =
            Self { quorum, rng, proposer, highest: Ballot::ZERO, chosen: None, requests, answers, errors };
        if !quorum.is_met(usable) {
            let usable = usable.len();
            let errors = register.errors();
            return Err(format!(
                "only {usable} of {count} stores can be used, which is no majority ({errors})"
            ));
        }

        for error in register.errors.values() {
            tracing::warn!("{error}; the other stores are a majority, and keep the lock");
        }
        for (store_index, store) in stores.into_iter().enumerate() {
            tokio::spawn(serve(store_index, store, register.requests.subscribe(), answer_sender.clone()));
        }
        Ok(register)
    }

    /// The errors of all stores that do not answer.
    pub(super) fn errors(&self) -> String {
        self.errors.values().map(String::as_str).collect::<Vec<_>>().join("; ")
    }

    /// The lock, if a majority of the stores agrees on it.
    pub(super) async fn read(&mut self) -> Option<Lock> {
        let mut reader = Reader::new(self.quorum);
        self.ask(Request::Read, |store, answer| {
            reader.on_answer(store, answer.acceptor.accepted(), *answer.acceptor.value());
            reader.chosen().is_some() || reader.is_lost()
        })
        .await;
        reader.chosen().copied()
    }

    /// Applies `change` to the state of the lock with Paxos, and returns the resulting state. If `change`
    /// returns `None`, the state stays the same.
    ///
    /// Returns when a majority has accepted. If the caller drops the future earlier, the change may still
    /// take effect. `change` must be idempotent, because a retry may see the result of an earlier attempt.
    pub(super) async fn change(&mut self, change: impl Fn(&Lock) -> Option<Lock>) -> Lock {
        let reserved = self.chosen.take().map(|(ballot, lock)| Proposer::reserved(ballot, self.quorum, lock));
        let mut proposer = reserved.unwrap_or_else(|| self.next_proposer());
        let mut max_backoff_millis = FIRST_BACKOFF_MILLIS;
        loop {
            // Never reuse a ballot, even if no store has answered.
            self.highest = self.highest.max(proposer.ballot());
            if !proposer.has_quorum() {
                self.ask(Request::Prepare(proposer.ballot()), |store, Answer { result, acceptor }| {
                    match result {
                        Ok(()) => proposer.on_promise(store, acceptor.accepted(), *acceptor.value()),
                        Err(conflict) => proposer.on_conflict(store, conflict),
                    }
                    proposer.has_quorum() || proposer.is_lost()
                })
                .await;
            }

            if proposer.has_quorum() {
                let changed = change(proposer.value());
                // Even an unchanged value is proposed again before it is returned, because another client may
                // have stored it on only a minority.
                let lock = changed.unwrap_or(*proposer.value());
                proposer.propose(lock);
                self.ask(Request::Accept(proposer.ballot(), lock), |store, Answer { result, .. }| {
                    match result {
                        Ok(()) => proposer.on_accepted(store),
                        Err(conflict) => proposer.on_conflict(store, conflict),
                    }
                    proposer.has_quorum() || proposer.is_lost()
                })
                .await;
                if proposer.has_quorum() {
                    self.chosen = Some((proposer.ballot(), lock));
                    return lock;
                }
            }

            sleep(Duration::from_millis(self.rng.below(max_backoff_millis))).await;
            max_backoff_millis = MAX_BACKOFF_MILLIS.min(2 * max_backoff_millis);
            proposer = self.next_proposer();
        }
    }

    fn next_proposer(&self) -> Proposer<Lock> {
        Proposer::new(self.highest.next(self.proposer), self.quorum)
    }

    /// Sends a request to all stores, and passes each answer to `on_answer`. Returns when `on_answer` returns
    /// true, or when each store has answered or failed.
    async fn ask(&mut self, request: Request, mut on_answer: impl FnMut(usize, Answer) -> bool) {
        let number = self.requests.borrow().0 + 1;
        self.requests.send_replace((number, request));

        // The task of each store holds one receiver and answers the latest request once. So the number of
        // receivers is the number of answers to expect.
        let mut outstanding_answers = self.requests.receiver_count();
        while outstanding_answers > 0 {
            let Some(StoreAnswer { number: answered_number, store, answer }) = self.answers.recv().await
            else {
                break;
            };
            if answered_number != number {
                continue;
            }

            outstanding_answers -= 1;
            match answer {
                Ok(answer) => {
                    self.errors.remove(&store);
                    self.highest = self.highest.max(answer.acceptor.promised());
                    let is_decided = on_answer(store, answer);
                    if is_decided {
                        return;
                    }
                }
                Err(error) => {
                    self.errors.insert(store, error);
                }
            }
        }
    }
}

/// Passes requests to a store until the register is dropped.
async fn serve(
    store_index: usize,
    mut store: Store,
    mut requests: watch::Receiver<(u64, Request)>,
    answers: mpsc::Sender<StoreAnswer>,
) {
    while requests.changed().await.is_ok() {
        let (number, request) = *requests.borrow_and_update();
        let answer = store.ask(request).await;
        // Fails if the register has been dropped.
        let _ = answers.send(StoreAnswer { number, store: store_index, answer }).await;
    }
}
