//! The clients that work during the whole run, and the checks of their replies.

use super::client::Client;
use super::{Path, World, name};
use crate::history::{self, Entry, Outcome};
use crate::model::{KEYS, Operation, final_reads};
use crate::stage::Reply;
use quorate_sim::nodes::SECOND;
use quorate_sim::{BrokenInvariant, Check, ensure};
use quorate_workloads::operator::Runbook;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The number of clients that use keys.
const WORKERS: usize = 2;
/// The longest pause of a client between two requests.
const MAX_PAUSE_MICROS: u64 = SECOND / 5;

/// What the clients have observed.
#[derive(Default)]
pub(super) struct Traffic {
    rounds: RefCell<Vec<Vec<Entry>>>,
    /// Numbers events, connections and values.
    count: Cell<u64>,
    grant: Cell<Grant>,
    /// The clients send no further request.
    is_over: Cell<bool>,
    /// The number of clients that have ended.
    ended: Cell<usize>,
}

/// What the only client of a lock knows about its latest grant, with the token of that grant.
#[derive(Clone, Copy, Debug, Default)]
enum Grant {
    #[default]
    None,
    Held(u64),
    /// The release has no known outcome.
    Releasing(u64),
    Released(u64),
}

impl Traffic {
    fn next_number(&self) -> u64 {
        self.count.update(|count| count + 1);
        self.count.get()
    }
}

impl World {
    pub(super) fn spawn_clients(self: &Rc<Self>) {
        for _ in 0..WORKERS {
            self.spawn(Rc::clone(self).use_keys());
        }
        self.spawn(Rc::clone(self).use_lock());
    }

    /// Ends the clients, reads what they have left, and checks their history. Each node has to answer.
    pub(super) async fn audit(&self) -> Check {
        self.traffic.is_over.set(true);
        self.eventually(async || ensure(self.traffic.ended.get() > WORKERS, "each call ends", String::new))
            .await?;

        let members = self.members();
        let rounds = history::open_round(&mut self.traffic.rounds.borrow_mut()) + 1;
        for turn in 0..rounds.max(members.len()) {
            let at = members[turn % members.len()];
            let mut client = self.connect(at).expect("a healthy node accepts clients");
            let connection = self.traffic.next_number();
            for read in final_reads() {
                let reply = self.execute(&mut client, connection, turn % rounds, read).await?;
                ensure(reply.matches("*"), "a healthy node answers", || format!("{}: {reply}", name(at)))?;
            }
        }

        for at in members {
            self.acquire(at).await?;
            let grant = self.traffic.grant.get();
            ensure(matches!(grant, Grant::Held(_)), "a healthy node grants a free lock", || name(at))?;
            self.release(at).await?;
        }

        let rounds = self.traffic.rounds.borrow();
        rounds.iter().enumerate().try_for_each(|(round, entries)| history::check(round, entries))
    }

    /// Waits before the next request of a client. Returns false if the client has to end.
    async fn pause(&self) -> bool {
        self.tasks.sleep(1 + self.below(MAX_PAUSE_MICROS)).await;

        let is_over = self.traffic.is_over.get();
        if is_over {
            self.traffic.ended.update(|ended| ended + 1);
        }
        !is_over
    }

    async fn use_keys(self: Rc<Self>) -> Check {
        let mut connected = None;
        while self.pause().await {
            if connected.is_none() || self.below(10) == 0 {
                connected = self.connect(self.any_host()).map(|client| (client, self.traffic.next_number()));
            }
            let Some((client, connection)) = &mut connected else { continue };

            let round = history::open_round(&mut self.traffic.rounds.borrow_mut());
            let reply = self.execute(client, *connection, round, self.choose_operation()).await?;
            if reply == Reply::Closed {
                connected = None;
            }
        }
        Ok(())
    }

    /// Most of these leave a trace that the final reads show.
    fn choose_operation(&self) -> Operation {
        let key = self.choose(&KEYS);
        let value = self.traffic.next_number();
        match self.below(8) {
            0 => Operation::Get(key),
            1 => Operation::GetAll(KEYS.into()),
            2 => Operation::SetAll(vec!['c', 'd'], value),
            3 => Operation::Rename('a', 'c'),
            4 => Operation::Push(value),
            5 => Operation::Move,
            _ => Operation::Append(key, value),
        }
    }

    /// Sends an operation that has one request, and records it in the history.
    async fn execute(
        &self,
        client: &mut Client,
        connection: u64,
        round: usize,
        operation: Operation,
    ) -> Result<Reply, BrokenInvariant> {
        client.send(&operation.requests(round)[0]);
        let sent_at = self.traffic.next_number();
        let position = {
            let entries = &mut self.traffic.rounds.borrow_mut()[round];
            entries.push(Entry { operation, connection, sent_at, outcome: Outcome::Pending });
            entries.len() - 1
        };

        let reply = client.receive(self).await;
        check_error(&reply)?;

        let entry = &mut self.traffic.rounds.borrow_mut()[round][position];
        entry.outcome = if reply.matches("*") {
            Outcome::Replied(reply.to_string(), self.traffic.next_number())
        } else if reply.matches("-TRYAGAIN|-OOM") || !entry.operation.matters_without_reply() {
            Outcome::Refused
        } else {
            self.reach(Path::Unconfirmed);
            Outcome::Unknown
        };
        Ok(reply)
    }

    /// Takes and releases one lock, with one session and at any node.
    async fn use_lock(self: Rc<Self>) -> Check {
        while self.pause().await {
            if self.below(3) == 0 {
                self.release(self.any_host()).await?;
            } else {
                self.acquire(self.any_host()).await?;
            }
        }
        Ok(())
    }

    /// Opens the session of the lock's client, or finds it again.
    async fn open_session(&self, at: usize) -> Reply {
        self.call(at, "LOCK.OPEN 1 86400000").await
    }

    async fn acquire(&self, at: usize) -> Check {
        let session = self.open_session(at).await;
        if !session.matches("#") {
            return check_error(&session);
        }
        let reply = self.call(at, &format!("LOCK.ACQUIRE {session} fence 0")).await;
        if !reply.matches("#") {
            return check_error(&reply);
        }

        let token = reply.number();
        let previous = self.traffic.grant.replace(Grant::Held(token));
        let detail = || format!("{} grants {token} after {previous:?}", name(at));
        match previous {
            Grant::None => Ok(()),
            Grant::Held(held) => ensure(token == held, "a holder keeps its grant", detail),
            Grant::Releasing(last) => ensure(token >= last, "tokens rise", detail),
            Grant::Released(last) => ensure(token > last, "tokens rise", detail),
        }
    }

    async fn release(&self, at: usize) -> Check {
        let (Grant::Held(token) | Grant::Releasing(token)) = self.traffic.grant.get() else { return Ok(()) };
        let session = self.open_session(at).await;
        if !session.matches("#") {
            return check_error(&session);
        }

        let previous = self.traffic.grant.replace(Grant::Releasing(token));
        let reply = self.call(at, &format!("LOCK.RELEASE {session} fence {token}")).await;
        if !reply.matches("0|1") {
            return check_error(&reply);
        }

        self.traffic.grant.set(Grant::Released(token));
        let is_lost = matches!(previous, Grant::Held(_)) && reply.matches("0");
        ensure(!is_lost, "a holder keeps its grant", || format!("{} does not know {token}", name(at)))
    }
}

/// Fails if a reply is an error that no fault explains.
fn check_error(reply: &Reply) -> Check {
    let is_explained = reply.matches("*|closed|-TRYAGAIN|-CLUSTERDOWN|-OOM");
    ensure(is_explained, "a valid request gets no error", || reply.to_string())
}
