//! Fuzzes the lock manager with arbitrary calls, and with arbitrary bytes as its encoded state.

use crate::tape::Tape;
use quorate::space::{Fixed, Heap};
use quorate::two_phase::key_locks::{LockManager, Mode, RequestStatus};
use quorate::{NodeId, TxId, TxTimestamp};
use std::collections::BTreeMap;

type Inline = LockManager<u8, Fixed<1, 1>, 6, 4>;
type Allocated = LockManager<u8, Heap<1, 1>, 6, 4>;

/// The first byte selects the source of the lock table.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let (mut inline, mut allocated) = (Inline::default(), Allocated::default());
    if tape.byte().is_multiple_of(3) {
        let image = tape.length_prefixed_bytes();
        let (mut first, mut second) = (image, image);
        let restored = (Inline::restore(&mut first), Allocated::restore(&mut second));
        assert_eq!(first, second, "the same number of bytes remains");
        match restored {
            (Ok(one), Ok(other)) => (inline, allocated) = (one, other),
            (Err(one), Err(other)) => return assert_eq!(one, other, "both return the same error"),
            (one, other) => panic!("{one:?} {other:?}"),
        }
    }
    assert_equivalent(&inline, &allocated);
    // The locks of each transaction that holds all it requested.
    let mut held: BTreeMap<TxId, Vec<(u8, Mode)>> = BTreeMap::new();
    let mut requested = BTreeMap::new();
    let is_new = inline.transactions().next().is_none();
    while !tape.is_empty() {
        let what = tape.byte();
        let tx = TxId { coordinator: NodeId::new(1), number: u64::from(what >> 4) % 6 };
        match what % 8 {
            0..=3 => {
                let (age, count) = (TxTimestamp::new(tape.below(4) as u64), tape.below(4));
                let mode = |byte: u8| if byte & 1 == 0 { Mode::Shared } else { Mode::Exclusive };
                let keys: Vec<_> =
                    (0..count).map(|_| tape.byte()).map(|key| (key >> 1 & 7, mode(key))).collect();
                let was = inline.status(tx);
                let acquired = inline.acquire(tx, age, keys.iter().copied());
                assert_eq!(acquired, allocated.acquire(tx, age, keys.iter().copied()));
                assert!(
                    was.is_none() || acquired == Ok(was.expect("it stood")),
                    "a repeated request has the same result"
                );
                if let (Ok(acquired), None) = (acquired, was) {
                    requested.insert(tx, keys);
                    if acquired == RequestStatus::Granted {
                        held.insert(tx, requested[&tx].clone());
                    }
                }
            }
            4 | 5 => {
                inline.release(tx);
                allocated.release(tx);
                held.remove(&tx);
                requested.remove(&tx);
            }
            6 => {
                let granted = inline.next_granted();
                assert_eq!(granted, allocated.next_granted());
                assert!(granted.is_none_or(|tx| inline.status(tx) == Some(RequestStatus::Granted)));
            }
            _ => assert_eq!(inline.next_wounded(), allocated.next_wounded()),
        }
        for (tx, keys) in &requested {
            if inline.status(*tx) == Some(RequestStatus::Granted) {
                held.entry(*tx).or_insert_with(|| keys.clone());
            }
        }
        assert_equivalent(&inline, &allocated);
        if is_new {
            assert_exclusive(&held);
        }
    }
}

/// Both lock managers are equal, and so are their restored copies.
fn assert_equivalent(inline: &Inline, allocated: &Allocated) {
    let (mut one, mut other, mut again) = (Vec::new(), Vec::new(), Vec::new());
    inline.write_snapshot(&mut one).expect("a vector is never full");
    allocated.write_snapshot(&mut other).expect("a vector is never full");
    assert_eq!(one, other, "equal locks have equal bytes");
    let mut rest = &one[..];
    let twin = Allocated::restore(&mut rest).expect("a written snapshot can be read");
    assert!(rest.is_empty(), "all of it");
    twin.write_snapshot(&mut again).expect("a vector is never full");
    assert_eq!(one, again, "equal locks have equal bytes");
    assert_eq!(
        inline.has_notifications(),
        twin.has_notifications(),
        "equal machines have the same pending outputs"
    );
    for key in 0..8 {
        for mode in [Mode::Shared, Mode::Exclusive] {
            assert_eq!(inline.conflicts(&key, mode), twin.conflicts(&key, mode));
        }
    }
}

/// The holder of an exclusive lock is the only holder.
fn assert_exclusive(held: &BTreeMap<TxId, Vec<(u8, Mode)>>) {
    for (tx, keys) in held {
        for (other, others) in held.iter().filter(|(other, _)| *other > tx) {
            let is_shared = |(key, mode): &(u8, Mode)| {
                others.iter().all(|(held, by)| held != key || !by.conflicts(*mode))
            };
            assert!(keys.iter().all(is_shared), "{tx} and {other} hold the same key");
        }
    }
}
