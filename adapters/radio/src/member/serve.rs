//! A member's side of the requests of boards, its own included.

use super::Member;
use crate::{CommandError, MessageKind, Request, Response};
use embedded_storage::nor_flash::NorFlash;
use quorate::replicated::{self, Outcome, Reason, Sequence, Ticket};
use quorate::{Bounded, Instant, Machine, NodeId, codec};

/// A command that the machine works on.
pub(super) struct Served<C> {
    board: NodeId,
    number: u64,
    ticket: Ticket,
    /// The command, while the session of its board is being opened.
    waiting: Option<C>,
}

impl<A: Bounded, F: NorFlash, const NODES: usize, const CHANGES: bool> Member<'_, A, F, NODES, CHANGES> {
    pub(super) fn on_request(
        &mut self,
        now: Instant,
        board: NodeId,
        number: u64,
        request: Request<A::Command>,
    ) {
        match request {
            Request::Command(command) => self.submit(now, board, number, Some(command)),
            Request::LastNotification => {
                self.respond(now, board, number, Response::LastNotification(self.notified))
            }
            Request::IsNew if CHANGES => self.submit(now, board, number, None),
            Request::Join { replaces } if CHANGES => self.on_join(now, board, number, replaces),
            Request::IsNew | Request::Join { .. } => {}
        }
    }

    /// Passes a command to the machine. One that it has no room for is dropped, and its board repeats it.
    /// Without a command, the entry only proves that this member is up to date.
    fn submit(&mut self, now: Instant, board: NodeId, number: u64, command: Option<A::Command>) {
        if self.served.is_full()
            || self.served.iter().any(|served| (served.board, served.number) == (board, number))
        {
            return;
        }
        let (request, waiting) = match (self.node.machine.session_of(board.get()), command) {
            (Some(session), Some(command)) => {
                // The board's number is that of the session, so no retry takes effect again.
                let (sequence, acknowledged) =
                    (Sequence::new(number), Sequence::new(number.saturating_sub(1)));
                (replicated::Request::Submit { session, sequence, acknowledged, command }, None)
            }
            (_, command) => (replicated::Request::OpenSession { client_id: board.get() }, command),
        };
        match self.node.machine.request(now, request).map_err(|refusal| refusal.reason) {
            Ok(ticket) => drop(self.served.push(Served { board, number, ticket, waiting })),
            Err(Reason::TooLarge { .. } | Reason::Encoding(_)) => {
                self.respond(now, board, number, Response::Failed(CommandError::Invalid));
            }
            Err(
                Reason::Busy
                | Reason::Snapshot(_)
                | Reason::Membership(_)
                | Reason::NotLeader(_)
                | Reason::Unsupported
                | Reason::Exhausted,
            ) => {}
        }
    }

    #[inline(never)]
    pub(super) fn on_outcome(&mut self, now: Instant, ticket: Ticket, outcome: Outcome<A>) {
        let Some(at) = self.served.iter().position(|served| served.ticket == ticket) else { return };
        let Served { board, number, waiting, .. } = self.served.swap_remove(at);
        // After any other outcome, the board repeats its request or gives up.
        match (outcome, waiting) {
            (Outcome::Opened(_), command @ Some(_)) => self.submit(now, board, number, command),
            (Outcome::Opened(_), None) if CHANGES => {
                self.respond(now, board, number, Response::Joining(self.check_id(board)))
            }
            (Outcome::Applied { reply, entry }, _) => {
                self.respond(now, board, number, Response::Applied(entry.index, reply));
            }
            _ => {}
        }
    }

    pub(super) fn respond(&mut self, now: Instant, board: NodeId, number: u64, response: Response<A::Reply>) {
        if board == self.id {
            self.caller.on_response(number, response);
        } else {
            self.link.enqueue(now, board, MessageKind::Reply, |buffer| {
                codec::encode(&(number, &response), buffer)
            });
        }
    }
}
