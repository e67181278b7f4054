//! Generates commands and queries for applications.

use crate::tape::Tape;
use quorate::lock_service::{
    self, LockOptions, Name, NoOptions, OptionsStorage, SessionId, Token, Ttl, Wait,
};
use quorate::replicated::{self, LogOperation, Request, Sequence, StampedOperation};
use quorate::{Application, LimitsHash, Timestamp};
use std::fmt::Debug;
use std::num::NonZeroU32;
use std::time::Duration;

/// A lock table whose requests can have options, as those of the server can.
pub type TableWithOptions =
    lock_service::LockTable<quorate::space::Heap<1, 1>, 4, 3, 4, 64, Box<LockOptions>>;

/// An application whose commands and queries can be generated from an input.
pub trait FuzzApplication: Application<Command: PartialEq + Debug> {
    fn generate_command(tape: &mut Tape<'_>) -> Self::Command;
    fn generate_query(tape: &mut Tape<'_>) -> Self::Query;
    /// Panics if an invariant is violated.
    fn assert_invariants(&self);
}

/// A small number, in the range of log indexes, so that it often matches an existing session or token.
pub fn index(tape: &mut Tape<'_>) -> u64 {
    tape.number_near(&[1, 2, 3, 4, 6, 9])
}

fn name(tape: &mut Tape<'_>) -> Name {
    let bytes = match tape.byte() {
        255 => tape.length_prefixed_bytes(),
        other => [&b"a"[..], b"b", b"c", b"d"][usize::from(other) % 4],
    };
    Name::new(bytes).unwrap_or_else(|| Name::new("a").expect("it is short"))
}

fn ttl(tape: &mut Tape<'_>) -> Ttl {
    let millis = tape.number_near(&[1, 100, 1_000, 86_400_000]).clamp(1, 86_400_000);
    Ttl::new(Duration::from_millis(millis)).expect("it is within the limits")
}

/// Options that some of the requests have.
trait FuzzOptions: OptionsStorage {
    fn generate(tape: &mut Tape<'_>) -> Option<Self>;
}

impl FuzzOptions for NoOptions {
    fn generate(_: &mut Tape<'_>) -> Option<Self> {
        None
    }
}

impl FuzzOptions for Box<LockOptions> {
    fn generate(tape: &mut Tape<'_>) -> Option<Self> {
        use lock_service::Grant;
        let max_holders = tape.choose(&[0, 1, 2, 3, u32::MAX]);
        Some(Box::new(LockOptions {
            max_holders: NonZeroU32::new(max_holders)?,
            value: tape.flag().then(|| lock_service::Value::new(b"v")).flatten(),
            delay: tape.flag().then(|| ttl(tape)),
            detect_deadlock: tape.flag(),
            attempt: tape.flag().then(|| lock_service::Attempt {
                id: tape.below(3) as u64,
                grant: tape.choose(&[Grant::Tentative, Grant::Confirmed, Grant::Final]),
            }),
        }))
    }
}

impl<S: quorate::Space, const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize, T: FuzzOptions>
    FuzzApplication for lock_service::LockTable<S, SESSIONS, LOCKS, WAITERS, 64, T>
{
    fn generate_command(tape: &mut Tape<'_>) -> lock_service::Command<64, T> {
        use lock_service::Command;
        let session = SessionId::new(index(tape));
        match tape.below(8) {
            0 => Command::Open { client: tape.below(6) as u64, ttl: ttl(tape) },
            1 => Command::Renew { session },
            2 => Command::Close { session },
            3..=5 => {
                let wait = match tape.below(4) {
                    0 => Wait::No,
                    1 => Wait::AtMost(Duration::from_micros(tape.number())),
                    _ => Wait::Unlimited,
                };
                let name = name(tape);
                match T::generate(tape) {
                    Some(options) => Command::AcquireWith { options, session, name, wait },
                    None => Command::Acquire { session, name, wait },
                }
            }
            6 => {
                let (name, token) = (name(tape), Token::new(index(tape)));
                match T::generate(tape) {
                    Some(options) => Command::Update { options, session, name, token },
                    None => Command::Release { session, name, token },
                }
            }
            _ if tape.flag() => Command::Abandon { session, name: name(tape), attempt: tape.below(3) as u64 },
            _ => Command::Cancel { session, name: name(tape) },
        }
    }

    fn generate_query(tape: &mut Tape<'_>) -> lock_service::Query {
        use lock_service::Query;
        let session = SessionId::new(index(tape));
        match tape.below(5) {
            0 => Query::Owner { name: name(tape) },
            1 => Query::Session { session },
            2 => Query::Status { session, name: name(tape) },
            3 => Query::Locks { after: tape.flag().then(|| name(tape)) },
            _ => Query::Totals,
        }
    }

    fn assert_invariants(&self) {
        assert_eq!(self.check_invariants(), Ok(()));
    }
}

/// An operation for a replicated application, with identifiers that often exist.
pub fn operation<A: FuzzApplication>(tape: &mut Tape<'_>, limits: LimitsHash) -> LogOperation<A::Command> {
    let session = replicated::SessionId::new(index(tape));
    match tape.below(8) {
        0 => LogOperation::Tick,
        1..=3 => LogOperation::OpenSession { client_id: tape.below(6) as u64, limits },
        _ => {
            let (sequence, acknowledged) = (tape.number_near(&[1, 2, 3, 4]), tape.number_near(&[0, 0, 1, 2]));
            let command = (tape.byte() < 240).then(|| A::generate_command(tape));
            let (sequence, acknowledged) = (Sequence::new(sequence), Sequence::new(acknowledged));
            LogOperation::Apply { session, sequence, acknowledged, command }
        }
    }
}

/// An operation with its time.
pub fn stamped<A: FuzzApplication>(tape: &mut Tape<'_>, limits: LimitsHash) -> StampedOperation<A::Command> {
    let time = Timestamp::from_micros(tape.number_near(&[0, 1_000, 1_000_000, 100_000_000]));
    StampedOperation { time, wall_time: Default::default(), operation: operation::<A>(tape, limits) }
}

/// A request for a replicated application.
pub fn request<A: FuzzApplication>(tape: &mut Tape<'_>) -> Request<A> {
    match tape.below(4) {
        1 => Request::Query(A::generate_query(tape)),
        _ => Request::Command(A::generate_command(tape)),
    }
}
