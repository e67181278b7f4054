//! Connects a [`ReplyCache`] to a node with a replicated application.

use super::{ReplyCache, RequestOutcome};
use crate::{MessageKind, Node, NodeEvent, Radio, Store};
use quorate::codec::{self, Sink};
use quorate::replicated::{Outcome, Reason, Replicated, Request, Ticket};
use quorate::{Application, Instant, Space};

impl<const CLIENTS: usize, const BYTES: usize> ReplyCache<Ticket, CLIENTS, BYTES> {
    /// Takes in an event of the node, and returns it if it does not concern clients.
    pub fn handle_event<'t, A, S, const SESSIONS: usize, const REPLIES: usize>(
        &mut self,
        event: NodeEvent<'t, Replicated<A, S, SESSIONS, REPLIES>>,
    ) -> Option<NodeEvent<'t, Replicated<A, S, SESSIONS, REPLIES>>>
    where
        A: Application,
        S: Space,
    {
        match event {
            NodeEvent::Message(received) if received.kind == MessageKind::Request => {
                self.handle_request(received.from, received.message)
            }
            NodeEvent::Ended { ticket, outcome: Outcome::Applied { reply, .. } } => {
                self.complete(ticket, |answer| RequestOutcome::Replied(reply).put(answer));
            }
            NodeEvent::Ended { ticket, outcome: Outcome::Failed(_) } => {
                self.complete(ticket, |answer| RequestOutcome::<A::Reply>::Unknown.put(answer));
            }
            other => return Some(other),
        }
        None
    }

    /// Submits the requests of clients and sends replies. Call it after each [`Node::poll`]. Returns whether
    /// there was anything to do; then poll the node again at once.
    pub fn serve<
        A,
        S,
        R,
        T,
        const SESSIONS: usize,
        const REPLIES: usize,
        const PEERS: usize,
        const QUEUE: usize,
        const MESSAGE: usize,
        const FRAME: usize,
        const PARTIAL: usize,
    >(
        &mut self,
        now: Instant,
        node: &mut Node<'_, Replicated<A, S, SESSIONS, REPLIES>, R, T, PEERS, QUEUE, MESSAGE, FRAME, PARTIAL>,
    ) -> bool
    where
        A: Application,
        S: Space,
        R: Radio,
        T: Store,
    {
        let mut served = false;
        self.set_leader(node.machine().and_then(|machine| machine.status().leader));
        // This ends, since each request is returned once.
        while let Some((client, request)) = self.next_request() {
            served = true;
            let submit = |command| node.request(now, Request::Command(command));
            let outcome: RequestOutcome<()> = match codec::decode_exact(request).map(submit) {
                Ok(Some(Ok(ticket))) => {
                    self.begin(client, ticket);
                    continue;
                }
                Ok(Some(Err(refusal))) => match refusal.reason {
                    Reason::TooLarge { .. } | Reason::Encoding(_) => RequestOutcome::Invalid,
                    Reason::Busy | Reason::Snapshot(_) | Reason::Membership(_) => RequestOutcome::Unknown,
                },
                Ok(None) => RequestOutcome::Unknown,
                Err(_) => RequestOutcome::Invalid,
            };
            self.reply(client, |answer| outcome.put(answer));
        }
        while let Some((client, answer)) = self.next_reply() {
            served = true;
            node.enqueue(now, client, MessageKind::Reply, |room| room.put(answer));
        }
        served
    }
}
