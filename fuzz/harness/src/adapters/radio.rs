//! Fuzzes a radio link and a member with frames of any kind and order. The link delivers only messages that
//! were sent, complete, from their sender, and once.

mod bridge;
mod client;
mod flash;
mod node;
mod register;

use crate::tape::Tape;
use quorate::codec::Sink;
use quorate::{ClusterId, Instant, NodeId};
use quorate_radio::{Key, Link, LinkConfig, MessageKind, Phy};
use std::collections::{BTreeMap, VecDeque};

const CLUSTER: ClusterId = ClusterId::new(7);
/// Limit for the steps of an input.
const MAX_STEPS: usize = 300;
/// Maximum number of stored frames, which can be delivered later or repeatedly.
const MAX_FRAMES: usize = 64;

type TestLink = Link<4, 1024, 400>;

/// Advances the time to the next frame of a link, and returns that.
fn next_frame(link: &mut TestLink, now: &mut u64) -> Option<Vec<u8>> {
    *now = link.deadline()?.as_micros().max(*now);
    let transmission = link.transmit(Instant::from_micros(*now), 127)?;
    let frame = transmission.frame().to_vec();
    assert!(frame.len() <= 127, "a frame does not exceed the radio's limit");
    transmission.sent(Instant::from_micros(*now));
    Some(frame)
}

/// The first byte selects the receiver and the authentication. The rest selects the frames. All bytes also
/// serve as the input of a serial line.
pub fn run(bytes: &[u8]) {
    bridge::read_line(bytes);

    let mut tape = Tape::new(bytes);
    match tape.byte() {
        0xA0..0xB0 => client::run(tape),
        0xB0..0xC0 => register::run(tape),
        0xC0..0xE0 => node::run_with_altered_flash(tape),
        what if what % 3 == 0 => links(tape, false),
        what if what % 3 == 1 => links(tape, true),
        _ => node::run(tape),
    }
}

fn config(cluster: ClusterId, id: u64, epoch: u32, sealed: bool) -> LinkConfig {
    let mut config = LinkConfig::new(cluster, NodeId::new(id), epoch, Phy::IEEE_802_15_4).insecure();
    // Long timeouts, so that the link forgets no peer and drops no waiting message.
    (config.lifetime_micros, config.peer_timeout_micros) = (u32::MAX, u64::MAX);
    if sealed { config.sealed(Key::new([7; 32])) } else { config }
}

fn link(id: u64, epoch: u32, sealed: bool) -> TestLink {
    TestLink::new(config(CLUSTER, id, epoch, sealed), id ^ u64::from(epoch)).expect("sound settings")
}

/// Appends a frame with a valid checksum and arbitrary content. Its header is mostly plausible.
pub fn put_forged(tape: &mut Tape<'_>, frame: &mut Vec<u8>) {
    let put = |number: u64, frame: &mut Vec<u8>| {
        quorate::codec::encode(&number, frame).expect("a vector is never full")
    };
    let what = tape.byte();
    frame.push(what & 0xFC | 1);
    put(tape.number_near(&[7]), frame);
    put(tape.number_near(&[1, 3]), frame);
    put(tape.number_near(&[2, 0]), frame);
    put(tape.number_near(&[1, 2, u32::MAX.into()]), frame);
    put(tape.number_near(&[0, 5, 64, 128]), frame);
    if what & 0x40 != 0 {
        put(tape.number_near(&[0, 1, 2]), frame);
        frame.push(tape.byte());
    }
    frame.extend(tape.length_prefixed_bytes());
    let sum = crc32fast::hash(frame);
    frame.extend(sum.to_le_bytes());
}

/// Two peers and a foreign node send frames to a third node. The network can damage, repeat or delay them.
fn links(mut tape: Tape<'_>, sealed: bool) {
    let mut receiver = link(2, 1, sealed);
    let mut senders = [(1, 1, link(1, 1, sealed)), (3, 1, link(3, 1, sealed))];
    let mut stranger = TestLink::new(config(ClusterId::new(8), 1, 9, false), 4).expect("sound settings");
    let (mut pool, mut sent) = (VecDeque::<Vec<u8>>::new(), BTreeMap::<Vec<u8>, u64>::new());
    let (mut newest, mut number, mut now, mut is_forged) = (BTreeMap::<u64, u8>::new(), 0_u32, 0, false);
    for _ in 0..MAX_STEPS {
        if tape.is_empty() {
            break;
        }
        let what = tape.byte();
        let (id, epoch, sender) = &mut senders[usize::from(what >> 7)];
        let mut received_frame = None;
        match what % 16 {
            0..=2 => {
                number += 1;
                let mut message = vec![*id as u8, *epoch as u8];
                message.extend(number.to_le_bytes());
                message.extend((0..tape.byte()).map(|at| at.wrapping_mul(number as u8)));
                if sender.enqueue(Instant::from_micros(now), NodeId::new(2), MessageKind::Peer, |sink| {
                    sink.put(&message)
                }) {
                    // A second receiver shares the frames.
                    if what & 16 != 0 {
                        sender.enqueue(
                            Instant::from_micros(now),
                            NodeId::new(5),
                            MessageKind::Peer,
                            |sink| sink.put(&message),
                        );
                    }
                    sent.insert(message, *id);
                }
            }
            3 | 4 => pool.extend((0..1 + tape.below(8)).filter_map(|_| next_frame(sender, &mut now))),
            5..=7 => received_frame = pool.pop_front(),
            8 | 9 => received_frame = pool.get(usize::from(tape.byte()) % pool.len().max(1)).cloned(),
            10 => {
                received_frame = pool.get(usize::from(tape.byte()) % pool.len().max(1)).cloned();
                let at = usize::from(tape.byte());
                if let Some(frame) = &mut received_frame {
                    let bit = at % (frame.len() * 8);
                    frame[bit / 8] ^= 1 << (bit % 8);
                }
            }
            11 => {
                received_frame = pool.get(usize::from(tape.byte()) % pool.len().max(1)).cloned();
                let cut = usize::from(tape.byte());
                received_frame.iter_mut().for_each(|frame| frame.truncate(cut % frame.len().max(1)));
            }
            12 => {
                let mut frame = Vec::new();
                put_forged(&mut tape, &mut frame);
                // Without a key, a receiver cannot detect forged frames.
                is_forged |= !sealed;
                received_frame = Some(frame);
            }
            13 => received_frame = Some(tape.length_prefixed_bytes().to_vec()),
            // One byte of a message contains the epoch of its sender.
            14 if *epoch < 255 => {
                *epoch += 1;
                *sender = link(*id, *epoch, sealed);
            }
            _ => {
                stranger.enqueue(Instant::from_micros(now), NodeId::new(2), MessageKind::Peer, |sink| {
                    sink.put(b"strange")
                });
                pool.extend(next_frame(&mut stranger, &mut now));
            }
        }
        pool.truncate(MAX_FRAMES);
        let Some(mut frame) = received_frame else { continue };
        bridge::pass(&frame);
        let Some(received) = receiver.receive(Instant::from_micros(now), &mut frame) else { continue };
        if is_forged {
            continue;
        }
        let from = received.from.get();
        assert_eq!(sent.remove(received.message), Some(from), "a message arrives once, from its sender");
        let incarnation = received.message[1];
        let before = newest.insert(from, incarnation);
        assert!(
            before.is_none_or(|before| before <= incarnation),
            "a message of an earlier incarnation is dropped"
        );
    }
    let counters = receiver.counters();
    assert!(
        counters.frames_received >= counters.messages_received + counters.dropped.total(),
        "{counters:?}"
    );
}
