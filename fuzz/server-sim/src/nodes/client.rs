//! A connection from a client to the frontend of a host. Partitions do not affect it.

use super::World;
use super::process::Process;
use crate::model::encode;
use crate::stage::Reply;
use futures_channel::mpsc::{self, UnboundedReceiver, UnboundedSender};
use futures_util::StreamExt;
use quorate_frontend::Connection;
use quorate_sim::nodes::{self, SECOND};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// Time after which a client gives up on a reply. A node answers a request within five seconds if it runs.
const TIMEOUT_MICROS: u64 = 8 * SECOND;

/// The client's end of a connection.
pub(super) struct Client {
    requests: UnboundedSender<Vec<u8>>,
    replies: UnboundedReceiver<Vec<u8>>,
    received: Vec<u8>,
}

/// The server's end of a connection. A crash drops it, which the client sees as the end of the connection.
struct Socket {
    process: Rc<Process>,
    connection: Connection,
    requests: UnboundedReceiver<Vec<u8>>,
    replies: UnboundedSender<Vec<u8>>,
}

impl World {
    /// Connects to a host. Returns `None` if the host accepts no clients.
    pub(super) fn connect(&self, at: usize) -> Option<Client> {
        let process = self.node(at)?;
        let connection = process.listening()?.connect(process.time(self), None, None);
        process.connections.update(|count| count + 1);

        let (requests, incoming) = mpsc::unbounded();
        let (outgoing, replies) = mpsc::unbounded();
        let mut socket = Socket { process, connection, requests: incoming, replies: outgoing };
        let world = nodes::current::<Self>();
        self.spawn_on(at, poll_fn(move |context| socket.poll(&world, context).map(Ok)));
        Some(Client { requests, replies, received: Vec::new() })
    }

    /// Sends the words of a line on a new connection, and returns the reply.
    pub(super) async fn call(&self, at: usize, line: &str) -> Reply {
        let Some(mut client) = self.connect(at) else { return Reply::Closed };
        client.send_line(line);
        client.receive(self).await
    }
}

impl Client {
    pub(super) fn send(&self, request: &[impl AsRef<str>]) {
        // If the server has closed the connection, `receive` reports that.
        let _ = self.requests.unbounded_send(encode(request));
    }

    pub(super) fn send_line(&self, line: &str) {
        self.send(&Vec::from_iter(line.split(' ')));
    }

    /// The next reply. Returns [`Reply::Closed`] also after a timeout, and the caller then drops the client.
    pub(super) async fn receive(&mut self, world: &World) -> Reply {
        world.tasks.within(TIMEOUT_MICROS, self.next_reply()).await.unwrap_or(Reply::Closed)
    }

    /// The next reply, however long it takes.
    pub(super) async fn next_reply(&mut self) -> Reply {
        loop {
            if let Some((reply, rest)) = Reply::decode(&self.received) {
                self.received = rest.to_vec();
                return reply;
            }

            let Some(bytes) = self.replies.next().await else { return Reply::Closed };
            self.received.extend(bytes);
        }
    }
}

impl Socket {
    /// Moves bytes until the connection waits or ends.
    fn poll(&mut self, world: &World, context: &mut Context<'_>) -> Poll<()> {
        let time = self.process.time(world);
        while self.connection.poll(time, context).is_pending() {
            let output = self.connection.output().to_vec();
            if !output.is_empty() {
                self.connection.on_sent(output.len());
                // The client may have left.
                let _ = self.replies.unbounded_send(output);
                continue;
            }

            let Some(input) = self.connection.input() else { return Poll::Pending };
            match ready!(self.requests.poll_next_unpin(context)) {
                Some(bytes) => {
                    input.extend_from_slice(&bytes);
                    self.connection.on_received(time.now);
                }
                None => self.connection.on_end_of_input(),
            }
        }
        Poll::Ready(())
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.process.connections.update(|count| count - 1);
    }
}
