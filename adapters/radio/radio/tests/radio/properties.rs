//! Properties of links that hold for any loss, duplication, reordering and damage.

use quickcheck::TestResult;
use quorate::Rng;
use quorate_radio::MessageKind;
use quorate_support::properties::{quickcheck, runner};
use quorate_support::radio::*;
use std::collections::BTreeMap;

/// A message that contains its sender, incarnation and number, padded to its length.
fn message(from: u64, epoch: u32, number: u16, len: usize) -> Vec<u8> {
    let mut message = vec![from as u8, epoch as u8];
    message.extend(number.to_le_bytes());
    message.extend((message.len()..len).map(|at| (at as u64 * 31 + from + u64::from(number)) as u8));
    message
}

/// The frames of several nodes in several incarnations, with messages of these lengths, in sending order.
fn all_frames(lengths: &[u16], mtu: usize) -> (Vec<Vec<u8>>, BTreeMap<Vec<u8>, u64>) {
    let (mut frames, mut sent) = (Vec::new(), BTreeMap::new());
    for epoch in 1..=2 {
        for from in [1, 3] {
            let mut link = link(from, epoch);
            for (number, len) in lengths.iter().enumerate() {
                let message = message(from, epoch, number as u16, usize::from(len % 600));
                if !enqueue(&mut link, 2, &message) {
                    frames.extend(transmit_all(&mut link, mtu).0);
                    assert!(enqueue(&mut link, 2, &message));
                }
                sent.insert(message, from);
            }
            frames.extend(transmit_all(&mut link, mtu).0);
        }
    }
    (frames, sent)
}

/// Drops, duplicates, delays, reorders and damages frames, and inserts noise.
fn disturb(frames: Vec<Vec<u8>>, rng: &mut Rng) -> Vec<Vec<u8>> {
    let disturbance = rng.below(8) + 1;
    let mut in_flight: Vec<(usize, Vec<u8>)> = Vec::new();
    for (at, frame) in frames.into_iter().enumerate() {
        let mut put = |delay: u64, frame: Vec<u8>| in_flight.push((at + delay as usize, frame));
        if rng.below(16) >= disturbance {
            put(0, frame);
            continue;
        }
        match rng.below(6) {
            0 => {}
            1 => {
                put(0, frame.clone());
                put(rng.below(100), frame);
            }
            2 => put(rng.below(8), frame),
            3 => put(rng.below(200), frame),
            4 => put(0, corrupt(frame, rng)),
            _ => {
                put(0, (0..rng.below(200)).map(|_| rng.next() as u8).collect());
                put(0, corrupt(frame.clone(), rng));
                put(1, frame);
            }
        }
    }
    in_flight.sort_by_key(|&(at, _)| at);
    in_flight.into_iter().map(|(_, frame)| frame).collect()
}

fn corrupt(mut frame: Vec<u8>, rng: &mut Rng) -> Vec<u8> {
    let good = frame.clone();
    match rng.below(3) {
        0 => frame.truncate(rng.below(frame.len() as u64) as usize),
        1 => frame.push(rng.next() as u8),
        _ => {
            for _ in 0..=rng.below(6) {
                let bit = rng.below(frame.len() as u64 * 8) as usize;
                frame[bit / 8] ^= 1 << (bit % 8);
            }
        }
    }
    // Two flips of the same bit cancel out.
    if frame == good { Vec::new() } else { frame }
}

#[test]
fn each_message_arrives_intact_from_its_sender_at_most_once() {
    fn property(seed: u64, lengths: Vec<u16>, mtu: u8) -> TestResult {
        let mtu = [64, 127, 300][usize::from(mtu) % 3];
        let (frames, mut sent) = all_frames(&lengths, mtu);
        let mut two = link(2, 1);
        let mut newest = BTreeMap::new();
        for (at, frame) in disturb(frames, &mut Rng::new(seed)).iter().enumerate() {
            let Some((from, kind, message)) = receive_at(&mut two, at as u64 * 1_000, frame) else {
                continue;
            };
            // Shorter messages contain the same first four bytes, which identify them.
            let epoch = message[1];
            let newest = newest.entry(from).or_insert(epoch);
            if kind != MessageKind::Peer || epoch < *newest || sent.remove(&message) != Some(from) {
                return TestResult::failed();
            }
            *newest = epoch;
        }
        let counters = two.counters();
        assert!(counters.frames_received >= counters.messages_received + counters.dropped.total());
        if newest.is_empty() { TestResult::discard() } else { TestResult::passed() }
    }
    runner().tests(400).min_tests_passed(400).quickcheck(property as fn(u64, Vec<u16>, u8) -> TestResult);
}

#[test]
fn undisturbed_messages_arrive_in_order() {
    fn property(lengths: Vec<u16>, mtu: u8) -> bool {
        let mtu = [64, 127, 300][usize::from(mtu) % 3];
        let mut one = link(1, 1);
        let mut two = link(2, 1);
        lengths.iter().enumerate().all(|(number, len)| {
            let message = message(1, 1, number as u16, usize::from(len % 600));
            let frames = frames_of(&mut one, 2, &message, mtu);
            let received: Vec<_> = frames.iter().filter_map(|frame| receive(&mut two, frame)).collect();
            received == [(1, MessageKind::Peer, message)]
        })
    }
    quickcheck(property as fn(Vec<u16>, u8) -> bool);
}

#[test]
fn noise_is_dropped_and_does_not_block_later_frames() {
    let (mut rng, mut two) = (Rng::new(3), link(2, 1));
    let good = frames_of(&mut link(1, 1), 2, b"hello", 127).remove(0);
    for number in 0..50_000_u32 {
        let mut noise: Vec<_> = (0..rng.below(128)).map(|_| rng.next() as u8).collect();
        if rng.below(2) == 0 {
            let len = noise.len().min(7);
            noise[..len].copy_from_slice(&good[..len]);
        }
        assert_eq!(receive(&mut two, &noise), None, "{noise:?}");
        assert_eq!(two.counters().dropped.total(), number + 1);
    }
    assert!(receive(&mut two, &good).is_some());
}

#[test]
fn forged_fragments_do_not_break_reassembly() {
    // Valid checksums let an attacker send as any node, but cause no panic.
    let mut rng = Rng::new(5);
    let mut two = link(2, 1);
    for counter in 0..20_000_u64 {
        let mut frame = vec![0x41, 7, rng.below(4) as u8, 2, rng.below(3) as u8];
        put_number(&mut frame, counter + rng.below(20));
        put_number(&mut frame, rng.below(10));
        frame.push(rng.next() as u8);
        frame.resize(frame.len() + rng.below(120) as usize, 0xAA);
        let sum = crc::Crc::<u32>::new(&crc::CRC_32_ISO_HDLC).checksum(&frame);
        frame.extend(sum.to_le_bytes());
        if let Some((_, _, message)) = receive_at(&mut two, counter, &frame) {
            assert!(message.len() <= 600 && message.iter().all(|&byte| byte == 0xAA));
        }
    }
    let counters = two.counters();
    assert!(
        counters.messages_received > 0
            && counters.dropped.orphaned_fragments > 0
            && counters.dropped.replayed > 0
            && counters.dropped.stale_incarnation > 0
    );
}
