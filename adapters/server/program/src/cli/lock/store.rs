//! A server that stores the state of one Paxos acceptor of the lock: Redis, Valkey, or a quorate node.
//!
//! The store runs no protocol logic. The client reads the state of the acceptor from a key, applies the
//! request, and writes the new state if the key is unchanged. Comparing values is safe because a state never
//! recurs: each change raises the promised ballot.

use super::cell;
use crate::cli::client::{Client, error_code, is_error, items, text};
use crate::cli::endpoint::Endpoint;
use quorate::paxos::lock::Lock;
use quorate::paxos::synod::{Acceptor, Ballot, Conflict};
use redis_protocol::resp2::types::OwnedFrame;
use std::time::Duration;
use tokio::time::timeout;

/// `SET key new IFEQ old` for servers before Redis 8.4 and Valkey 9.
const COMPARE_AND_SET: &str =
    "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('SET', KEYS[1], ARGV[2])";

#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Read,
    Prepare(Ballot),
    Accept(Ballot, Lock),
}

/// The result of a request, and the state of the acceptor after it.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) result: Result<(), Conflict>,
    pub(super) acceptor: Acceptor<Lock>,
}

/// Why a store is not used. The text has a remedy.
#[derive(Debug)]
pub(super) enum Unusable {
    /// Its settings let it lose a write that it has acknowledged.
    Forgetful(String),
    /// It does not answer, or has replied with an error.
    Failed(String),
}

impl From<String> for Unusable {
    fn from(error: String) -> Self {
        Self::Failed(error)
    }
}

/// One key of a store, and a connection to it.
#[derive(Debug)]
pub(super) struct Store {
    url: Endpoint,
    key: String,
    /// Time limit for an answer.
    timeout: Duration,
    connection: Option<Client>,
}

impl Store {
    pub(super) fn new(url: Endpoint, lock: &str, timeout: Duration) -> Self {
        Self { url, key: format!("quorate-lock:{lock}"), timeout, connection: None }
    }

    /// Checks that the store is reachable and suitable as an acceptor. Returns the ID of its cluster or
    /// process, if the store reports one.
    ///
    /// # Errors
    /// The store is not usable. The message has the URL of the store and a remedy.
    pub(super) async fn check(&mut self) -> Result<Option<String>, Unusable> {
        self.url.look_up().await.map_err(|error| self.describe(&error.to_string()))?;
        let checked = timeout(self.timeout, self.try_check()).await;
        checked.unwrap_or_else(|_| Err("it does not answer".to_owned().into())).map_err(|why| match why {
            Unusable::Forgetful(why) => Unusable::Forgetful(self.describe(&why)),
            Unusable::Failed(why) => Unusable::Failed(self.describe(&why)),
        })
    }

    /// Sends a request to the acceptor.
    ///
    /// # Errors
    /// The store did not answer, or replied with an error. The message has the URL of the store and a remedy.
    /// The request may have taken effect, or may still do so.
    pub(super) async fn ask(&mut self, request: Request) -> Result<Answer, String> {
        let answer = timeout(self.timeout, self.try_ask(request)).await;
        answer.unwrap_or_else(|_| Err("it does not answer".to_owned())).map_err(|why| self.describe(&why))
    }

    fn describe(&self, error: &str) -> String {
        format!("{}: {error}", self.url)
    }

    /// Connects, and reads the key. Returns an ID by which two URLs of the same server or cluster can be
    /// recognized.
    async fn try_check(&mut self) -> Result<Option<String>, Unusable> {
        let (client, info) = self.connect().await?;
        self.connection = Some(client);
        self.try_ask(Request::Read).await?;

        // A node without a cluster reports the cluster ID 0.
        let cluster = field(&info, "cluster").filter(|key| key.bytes().any(|digit| digit != b'0'));
        Ok(cluster.or_else(|| field(&info, "run_id")).map(str::to_owned))
    }

    /// Opens a connection, and returns it with the reply to `INFO`. Each connection checks the settings,
    /// because a store may have been down at the start, or have restarted with others.
    async fn connect(&self) -> Result<(Client, String), Unusable> {
        let mut client = Client::connect(&self.url).await.map_err(|error| advise(error.to_string()))?;
        let info = text(&send(&mut client, &["INFO"]).await?).unwrap_or_default();

        // A quorate node is durable, and reports the role `slave` only while it cannot serve.
        if field(&info, "quorate_version").is_none() {
            if field(&info, "role") == Some("slave") {
                return Err("it is a replica; name its primary".to_owned().into());
            }

            // A store may withhold its settings from this user. Its reply is then an error, without items.
            let settings = client.request(&["CONFIG", "GET", "*appendfsync*"]).await;
            let settings = settings.map_err(|error| error.to_string())?;
            if let Some(remedy) = remedy_for_forgetting(&info, items(&settings).unwrap_or_default()) {
                let why = format!("it can forget a lock, which would then have two holders; {remedy}");
                return Err(Unusable::Forgetful(why));
            }
        }

        if self.url.database > 0 {
            send(&mut client, &["SELECT", &self.url.database.to_string()]).await?;
        }
        Ok((client, info))
    }

    /// Reads the state of the acceptor from its key, applies the request, and writes the new state with
    /// compare-and-set. Repeats these steps if another client has changed the key in between.
    async fn try_ask(&mut self, request: Request) -> Result<Answer, String> {
        // If this future is dropped before the reply, the connection is closed with it and not used again.
        let mut client = match self.connection.take() {
            Some(client) => client,
            None => match self.connect().await {
                Ok((client, _)) => client,
                Err(Unusable::Forgetful(why) | Unusable::Failed(why)) => return Err(why),
            },
        };

        // If other clients keep changing the key, this loop ends only when the caller drops the future.
        loop {
            let old_text = match send(&mut client, &["GET", &self.key]).await? {
                OwnedFrame::Null => None,
                value => Some(text(&value).unwrap_or_default()),
            };
            let old_acceptor =
                old_text.as_deref().map_or(Some(Acceptor::default()), cell::decode).ok_or_else(|| {
                    format!(
                        "its key '{}' has a value that this version of `quorate lock` does not write",
                        self.key
                    )
                })?;

            let mut acceptor = old_acceptor;
            let result = match request {
                Request::Read => Ok(()),
                Request::Prepare(ballot) => acceptor.prepare(ballot),
                Request::Accept(ballot, lock) => acceptor.accept(ballot, lock),
            };

            let new_text = cell::encode(&acceptor);
            let is_stored = if acceptor == old_acceptor {
                true
            } else {
                self.compare_and_set(&mut client, old_text.as_deref(), &new_text).await?
            };
            if is_stored {
                self.connection = Some(client);
                return Ok(Answer { result, acceptor });
            }
        }
    }

    /// Sets the key to `new` if it has the value `old`, where `None` means absent. Returns false if the key
    /// has another value.
    async fn compare_and_set(
        &self,
        client: &mut Client,
        old: Option<&str>,
        new: &str,
    ) -> Result<bool, String> {
        let key = self.key.as_str();
        let reply = match old {
            None => send(client, &["SET", key, new, "NX"]).await?,
            Some(old) => {
                // An unconditional write could overwrite a promise or an acceptance that another client has
                // just stored. Two clients could then both get a majority for the lock.
                let request = &["SET", key, new, "IFEQ", old];
                match client.request(request).await {
                    // A store that lacks `IFEQ` reports a syntax error.
                    Ok(reply) if is_error(&reply, "ERR") => {
                        send(client, &["EVAL", COMPARE_AND_SET, "1", key, old, new]).await?
                    }
                    reply => check_reply(reply)?,
                }
            }
        };
        Ok(reply != OwnedFrame::Null)
    }
}

fn field<'i>(info: &'i str, name: &str) -> Option<&'i str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// What to change if the replies to `INFO` and `CONFIG GET` show that a store can lose a write.
fn remedy_for_forgetting(info: &str, settings: &[OwnedFrame]) -> Option<&'static str> {
    let setting = |name: &str| {
        let pair = settings.as_chunks().0.iter().find(|[key, _]| text(key).is_some_and(|key| key == name));
        pair.and_then(|[_, value]| text(value))
    };

    if field(info, "aof_enabled") == Some("0") || setting("appendfsync").is_some_and(|when| when != "always")
    {
        Some("configure it with 'appendonly yes' and 'appendfsync always'")
    } else if setting("no-appendfsync-on-rewrite").as_deref() == Some("yes") {
        Some("configure it with 'no-appendfsync-on-rewrite no'")
    } else if field(info, "maxmemory_policy").is_some_and(|policy| policy.starts_with("allkeys")) {
        Some("configure it with 'maxmemory-policy noeviction'")
    } else if field(info, "cluster_enabled") == Some("1") {
        Some("name servers that do not belong to a Redis Cluster")
    } else {
        None
    }
}

/// Sends a request. An error reply becomes an error, with advice.
async fn send(client: &mut Client, request: &[&str]) -> Result<OwnedFrame, String> {
    check_reply(client.request(request).await)
}

fn check_reply(reply: std::io::Result<OwnedFrame>) -> Result<OwnedFrame, String> {
    match reply {
        Ok(OwnedFrame::Error(error)) => Err(advise(error)),
        reply => reply.map_err(|error| error.to_string()),
    }
}

/// Appends advice to a known error.
fn advise(error: String) -> String {
    let advice = match error_code(&error) {
        "NOAUTH" | "WRONGPASS" => "write its URL as redis://USER:PASSWORD@HOST:PORT",
        "NOPERM" => "the user needs GET, SET, EVAL and INFO, and keys that begin with 'quorate-lock:'",
        "READONLY" => "name its primary",
        "WRONGTYPE" => "another program uses the key of the lock",
        _ => return error,
    };
    format!("{error}; {advice}")
}
