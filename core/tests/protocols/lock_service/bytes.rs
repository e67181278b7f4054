//! Encoding of commands, replies and snapshots, and the rejection of all other bytes.

use super::script::{Script, SmallTable, name};
use core::num::NonZeroU32;
use core::time::Duration;
use quorate::codec::{self, Malformed};
use quorate::lock_service::{
    Attempt, Command, Grant, Limit, LockOptions, LockTable, Name, Reply, SessionId, Token, Ttl, Value, Wait,
};
use quorate::{Application, Command as _};

fn encoded<T: serde::Serialize>(item: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode(item, &mut bytes).expect("a vector takes all");
    bytes
}

fn commands() -> [(Command<64, LockOptions>, &'static [u8]); 11] {
    let (session, name, token) = (SessionId::new(300), name("ab"), Token::new(5));
    let acquire = |wait| Command::Acquire { session, name: name.clone(), wait };
    let ttl = Ttl::new(Duration::from_millis(1)).expect("within the limits");
    let max_holders = NonZeroU32::new(2).expect("not zero");
    let attempt = Some(Attempt { id: 9, grant: Grant::Confirmed });
    let options =
        LockOptions { max_holders, value: Value::new("x"), delay: Some(ttl), detect_deadlock: true, attempt };
    [
        (Command::Open { client: 9, ttl }, &[0, 9, 0xE8, 7]),
        (Command::Renew { session }, &[1, 0xAC, 2]),
        (Command::Close { session }, &[2, 0xAC, 2]),
        (acquire(Wait::No), &[3, 0xAC, 2, 2, b'a', b'b', 0]),
        (
            acquire(Wait::AtMost(Duration::from_micros(3_000_001))),
            &[
                3, 0xAC, 2, 2, b'a', b'b', 1, 3, 0xE8, 7, //
            ],
        ),
        (acquire(Wait::Unlimited), &[3, 0xAC, 2, 2, b'a', b'b', 2]),
        (Command::Release { session, name: name.clone(), token }, &[4, 0xAC, 2, 2, b'a', b'b', 5]),
        (Command::Cancel { session, name: name.clone() }, &[5, 0xAC, 2, 2, b'a', b'b']),
        (
            Command::AcquireWith { options, session, name: name.clone(), wait: Wait::No },
            &[6, 2, 1, 1, b'x', 1, 0xE8, 7, 1, 1, 9, 1, 0xAC, 2, 2, b'a', b'b', 0],
        ),
        (Command::Abandon { session, name: name.clone(), attempt: 9 }, &[8, 0xAC, 2, 2, b'a', b'b', 9]),
        (
            Command::Update { options: LockOptions::default(), session, name, token },
            &[7, 1, 0, 0, 0, 0, 0xAC, 2, 2, b'a', b'b', 5],
        ),
    ]
}

#[test]
fn command_bytes_are_stable() {
    for (command, golden) in commands() {
        assert_eq!(encoded(&command), golden, "{command:?}");
        assert_eq!(codec::decode_exact(golden), Ok(command));
    }
}

#[test]
fn reply_bytes_are_stable() {
    let golden: [(Reply, &[u8]); 13] = [
        (Reply::Opened { session: SessionId::new(300) }, &[0, 0xAC, 2]),
        (Reply::Renewed, &[1]),
        (Reply::Closed, &[2]),
        (Reply::Granted { token: Token::new(5) }, &[3, 5]),
        (Reply::Queued { ahead: 2 }, &[4, 2]),
        (Reply::Held, &[5]),
        (Reply::Released, &[6]),
        (Reply::NotHeld, &[7]),
        (Reply::Cancelled, &[8]),
        (Reply::SessionExpired, &[9]),
        (Reply::Full(Limit::Waiters), &[10, 2]),
        (Reply::Deadlock, &[11]),
        (Reply::Updated, &[12]),
    ];
    for (reply, golden) in golden {
        assert_eq!(encoded(&reply), golden, "{reply:?}");
        assert_eq!(codec::decode_exact(golden), Ok(reply));
    }
}

#[test]
fn command_fits_its_size_bytes() {
    let widest = SessionId::new(u64::MAX);
    let (session, name, token) = (widest, Name::new([9; 64]).expect("it fits"), Token::new(u64::MAX));
    let wait = Wait::AtMost(Duration::MAX);
    let options = LockOptions {
        max_holders: NonZeroU32::MAX,
        value: Value::new([9; 128]),
        delay: Some(Ttl::MAX),
        detect_deadlock: true,
        attempt: Some(Attempt { id: u64::MAX, grant: Grant::Final }),
    };
    let wide = [
        Command::AcquireWith { options, session, name: name.clone(), wait },
        Command::Open { client: u64::MAX, ttl: Ttl::MAX },
        Command::Acquire { session, name: name.clone(), wait },
        Command::Release { session, name, token },
    ];
    for command in commands().map(|(command, _)| command).into_iter().chain(wide) {
        assert!(command.size_bytes() >= encoded(&command).len(), "{command:?}");
    }
}

#[test]
fn names_and_ttls_beyond_their_limits_are_malformed() {
    let mut acquire = vec![3, 1, 65];
    acquire.extend([b'x'; 65]);
    acquire.push(0);
    assert_eq!(codec::decode_exact::<Command>(&acquire), Err(Malformed::Content));
    assert_eq!(codec::decode_exact::<Command>(&[0, 9, 0xE7, 7]), Err(Malformed::Content), "0.999 ms");
}

/// Ann holds "a" and "b". Bob waits for "a" without limit, and Cid for 5 s.
fn script_with_waiters() -> Script {
    let mut script = Script::new();
    let (ann, bob, cid) = (script.open(7), script.open(8), script.at_seconds(1).open(9));
    script.granted(ann, "b");
    script.granted(ann, "a");
    script.acquire(bob, "a");
    script.acquire_within(cid, "a", Wait::AtMost(Duration::from_secs(5)));
    script
}

const STATE: &[u8] = &[
    1, 1, 0x80, 0x9B, 0xEE, 2, // version; due at 6 s
    3, // sessions: id, client, lease, until
    1, 7, 0x80, 0xAD, 0xE2, 4, 0x80, 0xAD, 0xE2, 4, //
    2, 8, 0x80, 0xAD, 0xE2, 4, 0x80, 0xAD, 0xE2, 4, //
    3, 9, 0x80, 0xAD, 0xE2, 4, 0xC0, 0xB1, 0x9F, 5, //
    2, // locks: name, holder, token
    1, b'a', 1, 5, //
    1, b'b', 1, 4, //
    2, // waiters: name, since, session, until
    1, b'a', 6, 2, 0, //
    1, b'a', 7, 3, 1, 0x80, 0x9B, 0xEE, 2, //
    0, // no options
];

#[test]
fn snapshot_bytes_are_stable() {
    let script = script_with_waiters();
    assert_eq!(script.snapshot(), STATE);
    let restored = SmallTable::restore(STATE).expect("a state");
    assert_eq!(restored.deadline(), script.table.deadline());
    assert_eq!(Script::new().snapshot(), [1, 0, 0, 0, 0, 0]);
}

#[test]
fn snapshot_with_options_has_them_after_the_same_rows() {
    let mut script = script_with_waiters();
    let (session, token) = (SessionId::new(1), Token::new(5));
    let options = LockOptions { value: Value::new("x"), ..LockOptions::default() };
    script.apply(Command::Update { options, session, name: name("a"), token });
    let options: &[u8] = &[
        1, 8, 0xC0, 0x84, 0x3D, 1, 1, 1, b'x', 0, 0, 0, // holders: changed by, since, options
        0, //
        0, 0, // waiters: since, options
    ];
    let state = [&STATE[..STATE.len() - 1], &[1], options].concat();
    assert_eq!(script.snapshot(), state);
    script.restart();
    assert_eq!(script.snapshot(), state);
    assert_eq!(<LockTable>::restore(&state).err(), Some(Malformed::Content), "a table without options");
}

#[test]
fn truncated_or_extended_snapshot_is_malformed() {
    for cut in 0..STATE.len() {
        assert!(SmallTable::restore(&STATE[..cut]).is_err(), "cut at {cut}");
    }
    assert_eq!(SmallTable::restore(&[STATE, &[0]].concat()).err(), Some(Malformed::Trailing));
    let mut other = STATE.to_vec();
    other[0] = 2;
    assert_eq!(SmallTable::restore(&other).err(), Some(Malformed::Version(2)));
}

/// No sequence of commands leads to any of these states.
#[test]
fn snapshot_that_violates_an_invariant_is_malformed() {
    let ann: &[u8] = &[1, 7, 0xE8, 7, 9];
    let bob: &[u8] = &[2, 8, 0xE8, 7, 9];
    let both = [&[2], ann, bob].concat();
    let state =
        |due: &[u8], rest: &[&[u8]]| SmallTable::restore(&[&[1], due, &rest.concat(), &[0]].concat()).err();
    let due: &[u8] = &[1, 9];
    let held: &[u8] = &[1, 1, b'a', 1, 5];
    let good: &[u8] = &[1, 1, b'a', 6, 2, 0];
    assert_eq!(state(due, &[&both, held, good]), None);

    let wrong: [(&str, &[&[u8]]); 14] = [
        ("sessions out of order", &[&[2], bob, ann, &[0, 0]]),
        ("one id twice", &[&[2], ann, &[1, 8, 0xE8, 7, 9], &[0, 0]]),
        ("one client twice", &[&[2], ann, &[2, 7, 0xE8, 7, 9], &[0, 0]]),
        ("more sessions than fit", &[&[4], ann, bob, &[3, 9, 0xE8, 7, 9], &[4, 10, 0xE8, 7, 9], &[0, 0]]),
        ("a holder that has no session", &[&both, &[1, 1, b'a', 3, 5], &[0]]),
        ("a lock older than its holder", &[&both, &[1, 1, b'a', 2, 2], &[0]]),
        ("locks out of order", &[&both, &[2, 1, b'b', 1, 5, 1, b'a', 1, 6], &[0]]),
        ("a lock held twice", &[&both, &[2, 1, b'a', 1, 5, 1, b'a', 2, 6], &[0]]),
        ("a waiter of a free lock", &[&both, held, &[1, 1, b'b', 6, 2, 0]]),
        ("a waiter that has no session", &[&both, held, &[1, 1, b'a', 6, 3, 0]]),
        ("a waiter older than its session", &[&both, held, &[1, 1, b'a', 2, 2, 0]]),
        ("the holder waits for its own lock", &[&both, held, &[1, 1, b'a', 6, 1, 0]]),
        ("a session waits twice", &[&both, held, &[2, 1, b'a', 6, 2, 0, 1, b'a', 7, 2, 0]]),
        ("a wait that ends before the table is due", &[&both, held, &[1, 1, b'a', 6, 2, 1, 8]]),
    ];
    for (what, rest) in wrong {
        assert_eq!(state(due, rest), Some(Malformed::Content), "{what}");
    }
    assert_eq!(state(&[1, 10], &[&both, held, good]), Some(Malformed::Content), "due too late");
    assert_eq!(state(&[0], &[&both, held, good]), Some(Malformed::Content), "never due");
}

#[test]
fn unsorted_waiters_are_malformed() {
    let sessions: &[u8] = &[3, 1, 7, 0xE8, 7, 9, 2, 8, 0xE8, 7, 9, 3, 9, 0xE8, 7, 9];
    let held: &[u8] = &[1, 1, b'a', 1, 5];
    let queue =
        |waiters: &[u8]| SmallTable::restore(&[&[1, 1, 9], sessions, held, waiters, &[0]].concat()).err();
    assert_eq!(queue(&[2, 1, b'a', 6, 2, 0, 1, b'a', 7, 3, 0]), None);
    assert_eq!(queue(&[2, 1, b'a', 7, 2, 0, 1, b'a', 6, 3, 0]), Some(Malformed::Content));
    assert_eq!(queue(&[2, 1, b'a', 6, 2, 0, 1, b'a', 6, 3, 0]), Some(Malformed::Content));
}
