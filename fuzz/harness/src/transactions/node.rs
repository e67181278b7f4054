//! A node of the bank.

use super::generate::{balance_change, operation};
use crate::driver::encoded;
use crate::generate::{self, FuzzApplication};
use crate::harness::{self, FuzzMachine};
use crate::peer;
use crate::tape::Tape;
use quorate::codec::encode;
use quorate::multi_raft::QuiescentGroup;
use quorate::raft::Status;
use quorate::replicated;
use quorate::transaction::{self, Event, Participant, Request, Settings, TransactionManager};
use quorate::{GroupId, Index, Position, Snapshot, Space, Term, TxId};
use quorate_support::bank::Bank;

/// Small limits, so that inputs reach them.
pub type BankNode<S> = TransactionManager<Bank, S, 4, 8>;

fn group(tape: &mut Tape<'_>) -> GroupId {
    GroupId::new(tape.choose(&[0, 1, 0, 1, 0, 1, 0, 7]))
}

impl<S: Space> FuzzMachine for BankNode<S> {
    const GROUPS: u64 = 2;

    fn settings() -> Settings<S> {
        let settings = replicated::Settings::<S>::with_raft(harness::config());
        transaction::spread_leaders(Self::GROUPS, &settings.raft.voters, &settings)
    }

    fn status_of(&self, group: GroupId) -> Status {
        self.groups().get(group).expect("the node hosts the group").status()
    }

    fn state_of(&self, group: GroupId) -> Vec<u8> {
        encoded(|sink| self.groups().get(group).expect("the node hosts the group").snapshot().write(sink))
    }

    fn generate_request(tape: &mut Tape<'_>) -> Request<Bank> {
        match tape.below(8) {
            0 => Request::Command { group: group(tape), command: balance_change(tape) },
            1 => Request::Query { group: group(tape), query: tape.below(4) as u8 },
            2 => {
                let tx = TxId { coordinator: quorate::NodeId::new(tape.number()), number: tape.number() };
                Request::DecideHeuristically { group: group(tape), tx, commit: tape.flag() }
            }
            3 => {
                let count = tape.below(4);
                Request::Transact { write_sets: (0..count).map(|_| (group(tape), operation(tape))).collect() }
            }
            _ => {
                let parts = [0, 1].map(|number| (GroupId::new(number), operation(tape)));
                Request::Transact { write_sets: parts.into() }
            }
        }
    }

    fn put_envelope(group: GroupId, out: &mut Vec<u8>) {
        encode(&(0_u8, group, 0_u8), out).expect("a vector is never full");
    }

    fn put_peer_message(&self, tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        let what = tape.byte();
        let of = GroupId::new(u64::from(what) % Self::GROUPS);
        let status = self.status_of(of);
        let done = match what >> 4 {
            0 => encode(&(1_u8, tape.number_near(&[1, 2]), tape.number_near(&[0, 1, 2])), out),
            1 => {
                let resting = [(); 2].map(|()| {
                    let (term, last) =
                        (tape.number_near(&[status.term.get()]), tape.number_near(&[status.last.get()]));
                    let (group, last_term) = (group(tape), tape.number_near(&[status.term.get()]));
                    let last = Position { term: Term::new(last_term), index: Index::new(last) };
                    QuiescentGroup { group, term: Term::new(term), last }
                });
                encode(&(2_u8, tape.number_near(&[1, 2]), &resting[..]), out)
            }
            2 => {
                encode(&(0_u8, of), out).expect("a vector is never full");
                return peer::put_forwarding::<Participant<Bank>>(tape, &status, out);
            }
            3 => encode(&(0_u8, GroupId::new(7), 0_u8), out),
            _ => return peer::put_raft(self, of, tape, out),
        };
        done.expect("a vector is never full");
    }

    fn put_command(tape: &mut Tape<'_>, out: &mut Vec<u8>) {
        encode(&generate::stamped::<Participant<Bank>>(tape), out).expect("a vector is never full");
    }

    fn ends_request(event: &Self::Event<'_>) -> bool {
        matches!(event, Event::Ended { .. })
    }

    fn assert_invariants(&self) {
        self.groups().iter().for_each(|(_, group)| group.application().assert_invariants());
    }
}
