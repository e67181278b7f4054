//! A connection of a scenario.
//!
//! Requests are separated by `;` and their parts by spaces, unless these stand between `"`. A `$` before a
//! name stands for the prefix of the scenario, also in replies. Expected replies are
//! [patterns](Reply::matches), which are separated by `;`, too.

use super::{Played, Reply, Scenario, Socket, Stop};
use crate::node::{Bytes, Request};
use quorate::NodeId;
use std::cell::Cell;
use std::future::poll_fn;
use std::io::Write;
use std::task::Poll;

/// Time in which a request gets its reply in a healthy cluster, also if it competes with others.
const REPLY_MILLIS: u64 = 3_000;
/// Time after the faults in which all timeouts of a request have passed.
const HANG_MILLIS: u64 = 20_000;

/// Dropping it closes the connection.
pub(crate) struct Client {
    scenario: Scenario,
    pub(crate) node: NodeId,
    id: u64,
    /// The time of the last request, and the time at which the last reply that was taken had arrived.
    sent_at: Cell<u64>,
    replied_at: Cell<u64>,
}

impl Client {
    pub(super) fn new(scenario: Scenario, node: NodeId) -> Self {
        let (id, (sent_at, replied_at)) = (scenario.unique(), Default::default());
        scenario.shared.borrow_mut().sockets.insert(id, Socket { node, ..Socket::default() });
        let client = Self { scenario, node, id, sent_at, replied_at };
        client.submit(Request::Connect);
        client
    }

    /// Does something else with the socket, such as [`Request::Reset`].
    pub(crate) fn submit(&self, request: impl FnOnce(u64) -> Request) {
        let (node, id, request) = (self.node, self.id, request(self.id));
        self.scenario.act(move |context| context.submit(node, id, request));
    }

    /// Sends a pipeline.
    pub(crate) fn send(&self, requests: impl AsRef<str>) {
        let (requests, mut bytes) = (requests.as_ref(), Vec::new());
        self.log(format_args!("> {requests:.600}"));
        for request in split(requests, b';') {
            let parts = split(request, b' ');
            let _ = write!(bytes, "*{}\r\n", parts.len());
            for part in parts {
                let prefix = if part == "$" { part } else { &self.scenario.own.prefix };
                let part = part.trim_matches('"').replace('$', prefix);
                let _ = write!(bytes, "${}\r\n{part}\r\n", part.len());
            }
        }
        self.send_bytes(bytes);
    }

    /// Sends bytes, sometimes in two pieces.
    pub(crate) fn send_bytes(&self, mut bytes: Vec<u8>) {
        self.sent_at.set(self.scenario.now());
        if self.scenario.one_in(8) {
            let first = bytes.drain(..self.scenario.below(bytes.len() as u64) as usize).collect();
            self.submit(|id| Request::Send(id, Bytes(first)));
        }
        self.submit(|id| Request::Send(id, Bytes(bytes)));
    }

    /// Sends a pipeline, checks its replies, and returns the last one.
    pub(crate) async fn call(&self, requests: impl AsRef<str>, expected: impl AsRef<str>) -> Played<Reply> {
        self.send(requests);
        self.expect(expected).await
    }

    /// Checks the next replies, and returns the last one.
    pub(crate) async fn expect(&self, expected: impl AsRef<str>) -> Played<Reply> {
        let mut last = Reply::Nil;
        for pattern in expected.as_ref().split(';') {
            last = self.expect_within(REPLY_MILLIS + 4 * self.scenario.slack(), pattern.trim()).await?;
        }
        Ok(last)
    }

    /// Checks the reply to a request that ends after its own timeout, not early and not late.
    pub(crate) async fn expect_after(&self, millis: u64, pattern: impl AsRef<str>) -> Played<Reply> {
        let left = (self.sent_at.get() + millis).saturating_sub(self.scenario.now());
        let reply = self.expect_within(left, pattern).await?;
        if reply == Reply::Closed {
            self.scenario.require_service()?;
        }
        self.scenario.ensure_elapsed(self.sent_at.get(), millis, self.replied_at.get())?;
        Ok(reply)
    }

    /// Checks the next reply. A healthy cluster sends it within this time and its [slack](Scenario::slack).
    pub(crate) async fn expect_within(&self, millis: u64, pattern: impl AsRef<str>) -> Played<Reply> {
        let (scenario, pattern, begun_at) = (&self.scenario, pattern.as_ref(), self.scenario.now());
        let mut wait = millis + millis / 400 + scenario.slack();
        let reply = loop {
            if let Some(reply) = self.receive(std::mem::replace(&mut wait, 2_000)).await {
                break reply;
            }
            let since = scenario.shared.borrow().healthy_since();
            let hangs =
                since.is_some_and(|since| since.max(begun_at) + millis + HANG_MILLIS < scenario.now());
            let detail = format_args!("client {} has waited since {begun_at} for {pattern}", self.id as u16);
            scenario.ensure(!hangs && !scenario.must_serve(), "a reply comes in time", detail)?;
        };
        self.check(reply, pattern)
    }

    /// Checks that nothing arrives for this time.
    pub(crate) async fn expect_silence(&self, millis: u64) -> Played {
        self.receive(millis).await.map_or(Ok(()), |reply| self.check(reply, "silence").map(drop))
    }

    /// Compares a reply with a pattern. A refusal ends the scenario, unless the pattern names it.
    pub(crate) fn check(&self, reply: Reply, pattern: &str) -> Played<Reply> {
        if reply.matches(pattern) {
            return Ok(reply);
        }
        let detail = format!("client {} got {:.600} for {pattern:.600}", self.id as u16, reply.to_string());
        self.scenario.ensure(reply.is_unavailable(), "a reply is that of the model", &detail)?;
        self.scenario.ensure(!self.scenario.must_serve(), "nothing is refused without need", detail)?;
        Err(Stop::Unknown)
    }

    /// The next reply, unchecked, if one arrives within this time.
    pub(crate) async fn receive(&self, millis: u64) -> Option<Reply> {
        let end = self.scenario.now() + millis;
        poll_fn(|_| match self.take() {
            None => self.scenario.poll_time(end).map(|()| None),
            reply => Poll::Ready(reply),
        })
        .await
    }

    fn take(&self) -> Option<Reply> {
        let (now, mut shared) = (self.scenario.now(), self.scenario.shared.borrow_mut());
        let socket = shared.sockets.get_mut(&self.id)?;
        let (mut reply, at) =
            socket.replies.pop_front().or(socket.is_closed.then_some((Reply::Closed, now)))?;
        drop(shared);
        reply.abbreviate(&self.scenario.own.prefix);
        self.replied_at.set(at);
        self.log(format_args!("< {:.600}", reply.to_string()));
        Some(reply)
    }

    fn log(&self, line: std::fmt::Arguments<'_>) {
        self.scenario.log(format!("client {} at {} {line}", self.id as u16, self.node));
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.scenario.shared.borrow_mut().sockets.remove(&self.id);
        self.submit(if self.scenario.one_in(3) { Request::Reset } else { Request::Close });
    }
}

/// The parts of a text between separators that are not quoted.
fn split(text: &str, separator: u8) -> Vec<&str> {
    let mut is_quoted = false;
    let parts = text.split(|letter| {
        is_quoted ^= letter == '"';
        !is_quoted && letter == char::from(separator)
    });
    parts.filter(|part| !part.trim().is_empty()).collect()
}
