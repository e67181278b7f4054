//! Compares fixed and heap-allocated storage. The same calls return the same bytes.

use crate::harness::{Bytes, FuzzMachine, RaftDriver};
use crate::tape::Tape;
use quorate::space::{Fixed, Heap, List, Window};
use quorate::{Raft, Replicated, Space, lock_service};
use std::collections::VecDeque;
use std::fmt::Debug;

type Inline = Fixed<3, 16, 48>;
type Allocated = Heap<3, 16, 48, 16, false>;
type LockNode<S> = Replicated<lock_service::LockTable<S, 4, 3, 4>, S, 4, 4>;

/// Only a node on the heap sends this message or answers it, so the two spaces are meant to differ here.
const REQUEST_SNAPSHOT_TAG: u8 = 13;

/// The first byte selects the types to compare.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    match tape.byte() % 4 {
        0 => compare_machines::<Raft<Bytes, Inline, Bytes>, Raft<Bytes, Allocated, Bytes>>(tape),
        1 => compare_machines::<LockNode<Inline>, LockNode<Allocated>>(tape),
        2 => compare_lists(tape),
        _ => compare_windows(tape),
    }
}

/// Drives two machines by the same input.
fn compare_machines<A: FuzzMachine, B: FuzzMachine>(tape: Tape<'_>) {
    let (mut inline, mut allocated) = (RaftDriver::<A>::new(), RaftDriver::<B>::new());

    let mut prefix = Vec::new();
    A::put_envelope(&mut prefix);
    prefix.push(REQUEST_SNAPSHOT_TAG);
    inline.dropped_prefix = Some(prefix.clone());
    allocated.dropped_prefix = Some(prefix);

    inline.run_beside(&mut allocated, tape, |one, other| assert_eq!(one.status(), other.status()));
}

/// Compares two lists with a vector of the same maximum length.
fn compare_lists(mut tape: Tape<'_>) {
    const CAPACITY: usize = 9;
    let mut inline = <Inline as Space>::Items::<u8, CAPACITY>::default();
    let mut allocated = <Allocated as Space>::Items::<u8, CAPACITY>::default();
    let mut model = Vec::new();
    while !tape.is_empty() {
        let (what, at, item) = (tape.byte(), tape.below(12), tape.byte());
        match what % 5 {
            0 | 1 => {
                let full = model.len() == CAPACITY;
                model.extend((!full).then_some(item));
                let pushed = if full { Err(item) } else { Ok(()) };
                assert_eq!((List::push(&mut inline, item), allocated.push(item)), (pushed, pushed));
            }
            2 => {
                let full = model.len() == CAPACITY;
                if !full {
                    model.insert(at.min(model.len()), item);
                }
                let put = if full { Err(item) } else { Ok(()) };
                assert_eq!((List::insert(&mut inline, at, item), allocated.insert(at, item)), (put, put));
            }
            3 => {
                let taken = (at < model.len()).then(|| model.remove(at));
                assert_eq!((List::remove(&mut inline, at), allocated.remove(at)), (taken, taken));
            }
            _ => {
                List::clear(&mut inline);
                allocated.clear();
                model.clear();
            }
        }
        assert_eq!((&inline[..], &allocated[..]), (&model[..], &model[..]));
    }
    let of: Vec<u8> = (0..20).collect();
    assert_eq!(<Inline as Space>::Items::<u8, CAPACITY>::from_items(of.clone())[..], of[..CAPACITY]);
    assert_eq!(<Allocated as Space>::Items::<u8, CAPACITY>::from_items(of.clone())[..], of[..CAPACITY]);
}

/// Compares two windows with a queue of the same maximum length.
fn compare_windows(mut tape: Tape<'_>) {
    const CAPACITY: usize = 7;
    let mut inline = <Inline as Space>::Queue::<u8, CAPACITY>::default();
    let mut allocated = <Allocated as Space>::Queue::<u8, CAPACITY>::default();
    let mut model = VecDeque::new();
    while !tape.is_empty() {
        let (what, at, item) = (tape.byte(), tape.below(10), tape.byte());
        match what % 8 {
            0..=3 => {
                let full = model.len() == CAPACITY;
                model.extend((!full).then_some(item));
                let pushed = if full { Err(item) } else { Ok(()) };
                assert_eq!(
                    (Window::push_back(&mut inline, item), allocated.push_back(item)),
                    (pushed, pushed)
                );
            }
            4 | 5 => {
                let taken = model.pop_front();
                assert_eq!((Window::pop_front(&mut inline), allocated.pop_front()), (taken, taken));
            }
            6 => {
                Window::truncate(&mut inline, at);
                allocated.truncate(at);
                model.truncate(at);
            }
            _ => {
                let change = |found: Option<&mut u8>| found.map(|found| std::mem::replace(found, item));
                let before = change(model.get_mut(at));
                assert_eq!(
                    (change(Window::get_mut(&mut inline, at)), change(allocated.get_mut(at))),
                    (before, before)
                );
            }
        }
        let (from, to) = (at, usize::from(item) % 10);
        assert_window(&inline, &model, from, to);
        assert_window(&allocated, &model, from, to);
    }
}

fn assert_window<T: Copy + Debug + PartialEq>(
    window: &impl Window<T>,
    model: &VecDeque<T>,
    from: usize,
    to: usize,
) {
    let joined = |(front, back): (&[T], &[T])| [front, back].concat();
    assert_eq!((window.len(), window.is_empty()), (model.len(), model.is_empty()));
    assert_eq!(window.get(from), model.get(from));
    assert!(joined(window.as_slices()).iter().eq(model));
    let inside = model.iter().skip(from).take(to.saturating_sub(from)).copied();
    assert_eq!(joined(window.range(from, to)), inside.collect::<Vec<_>>());
}
