//! Checks that the operations of a round are linearizable, by a search with a cache of the states that it has
//! seen (Lowe, *Testing for linearizability*, 2017).
//!
//! The operations of one connection also keep their order, whether or not their replies are known.

use crate::model::{Model, Operation};
use quorate_sim::{Check, ensure, excused};
use std::collections::HashSet;
use std::fmt::Write;

/// States after which the search gives up.
const MAX_STATES: usize = 200_000;
/// Operations after which a round ends. The last pipeline and the final reads add some.
pub(crate) const ROUND_LEN: usize = 24;
/// It also ends after so many without a known outcome, since each multiplies the orders that are searched.
const ROUND_UNKNOWN: usize = 3;

/// An operation, with the positions of its request and of its reply among all events of the clients.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) operation: Operation,
    pub(crate) connection: u64,
    pub(crate) sent_at: u64,
    pub(crate) outcome: Outcome,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Pending,
    Replied(String, u64),
    /// It may take effect at any later time.
    Unknown,
    /// It has no effect.
    Refused,
}

/// Returns the round for new operations. Adds one if the last round has ended.
pub(crate) fn open_round(rounds: &mut Vec<Vec<Entry>>) -> usize {
    let unknown = |round: &[Entry]| round.iter().filter(|entry| entry.outcome == Outcome::Unknown).count();
    if rounds.last().is_none_or(|last| last.len() >= ROUND_LEN || unknown(last) >= ROUND_UNKNOWN) {
        rounds.push(Vec::new());
    }
    rounds.len() - 1
}

/// Checks the first 64 operations that matter. Only repeated final reads come after them.
pub(crate) fn check(round: usize, entries: &[Entry]) -> Check {
    let matters = |entry: &&Entry| match entry.outcome {
        Outcome::Replied(..) => true,
        Outcome::Pending | Outcome::Unknown => entry.operation.matters_without_reply(),
        Outcome::Refused => false,
    };
    let entries: Vec<_> = entries.iter().filter(matters).take(64).collect();
    let mut search = Search::new(&entries);
    let is_linearizable = search.completes(0, &Model::default());
    let lacks_replies = entries.iter().any(|entry| !matches!(entry.outcome, Outcome::Replied(..)));
    let has_given_up = lacks_replies && search.seen.len() >= MAX_STATES;
    let passes =
        is_linearizable || excused(has_given_up, "lost replies: a round has too many orders to check");
    explain(passes, round, &entries, search.best)
}

fn explain(is_linearizable: bool, round: usize, entries: &[&Entry], best: u64) -> Check {
    ensure(is_linearizable, "replies are those of one Redis", || {
        let mut text = "no order explains the first replies with a `!`:".to_owned();
        for (at, Entry { operation, connection, sent_at, outcome }) in entries.iter().enumerate() {
            let requests: Vec<_> = operation.requests(round).iter().map(|words| words.join(" ")).collect();
            let _ = write!(text, "\n    socket {connection}, event {sent_at}: {}", requests.join("; "));
            if let Outcome::Replied(reply, replied_at) = outcome {
                let _ = write!(
                    text,
                    " -> {reply} at event {replied_at}{}",
                    if best >> at & 1 == 0 { " !" } else { "" }
                );
            }
        }
        text
    })
}

/// Sets of operations have a bit for each.
struct Search<'e> {
    entries: &'e [&'e Entry],
    replied: u64,
    /// For each operation, those that cannot take effect after it.
    earlier: Vec<u64>,
    seen: HashSet<(u64, Model)>,
    /// The largest set of replies that an order explains.
    best: u64,
}

impl<'e> Search<'e> {
    fn new(entries: &'e [&'e Entry]) -> Self {
        let set = |is_member: &dyn Fn(&Entry) -> bool| {
            (0..).zip(entries).map(|(at, entry)| u64::from(is_member(entry)) << at).sum()
        };
        let earlier = |later: &&Entry| {
            set(&|entry| {
                entry.connection == later.connection && entry.sent_at < later.sent_at
                    || matches!(entry.outcome, Outcome::Replied(_, at) if at < later.sent_at)
            })
        };
        let replied = set(&|entry| matches!(entry.outcome, Outcome::Replied(..)));
        Self {
            entries,
            replied,
            earlier: entries.iter().map(earlier).collect(),
            seen: HashSet::new(),
            best: 0,
        }
    }

    /// Returns true if the operations that are not `done` can follow this state.
    fn completes(&mut self, done: u64, model: &Model) -> bool {
        let left = self.replied & !done;
        if left == 0 || self.seen.len() >= MAX_STATES || !self.seen.insert((done, model.clone())) {
            return left == 0;
        }
        if (self.replied & done).count_ones() > self.best.count_ones() {
            self.best = self.replied & done;
        }
        // Most operations without a reply have had no effect, so the others are tried first.
        let candidates = [left, !self.replied & !done]
            .map(|set| (0..self.entries.len()).filter(move |at| set >> at & 1 == 1));
        candidates.into_iter().flatten().any(|at| {
            let Entry { operation, outcome, .. } = self.entries[at];
            let reply = if let Outcome::Replied(reply, _) = outcome { Some(&**reply) } else { None };
            self.earlier[at] & left == 0 && {
                let mut next = model.clone();
                // An operation without a reply and without an effect explains nothing.
                next.apply(operation, reply)
                    && (reply.is_some() || next != *model)
                    && self.completes(done | self.earlier[at] | 1 << at, &next)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Operation::{Get, Set};

    /// Each operation has its connection, and its reply if that is known. None overlaps another one.
    fn is_linearizable(history: &[(u64, Operation, Option<&str>)]) -> bool {
        let entry = |(at, (connection, operation, reply)): (u64, &(u64, Operation, Option<&str>))| {
            let outcome =
                reply.map_or(Outcome::Unknown, |reply| Outcome::Replied(reply.to_owned(), 2 * at + 1));
            Entry { operation: operation.clone(), connection: *connection, sent_at: 2 * at, outcome }
        };
        check(0, &(0..).zip(history).map(entry).collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn read_sees_an_acknowledged_write() {
        assert!(is_linearizable(&[(1, Set('a', 7), Some("OK")), (2, Get('a'), Some("7"))]));
        assert!(!is_linearizable(&[(1, Set('a', 7), Some("OK")), (2, Get('a'), Some("nil"))]));
    }

    #[test]
    fn write_without_a_reply_can_be_late_unless_its_connection_continues() {
        let late = |reader| {
            is_linearizable(&[
                (1, Set('a', 7), None),
                (reader, Get('a'), Some("nil")),
                (3, Get('a'), Some("7")),
            ])
        };
        assert!(late(2) && !late(1));
    }
}
