//! Guarantees of authenticated frames.
#![cfg(feature = "auth")]

use quorate::{ClusterId, Rng};
use quorate_radio::{Key, LinkConfig, MessageKind};
use quorate_support::radio::*;

const KEY: [u8; 32] = [7; 32];

fn sealed_link(id: u64, epoch: u32, key: [u8; 32]) -> TestLink {
    TestLink::new(config(id, epoch).sealed(Key::new(key)), id).expect("the settings are valid")
}

/// The second frame of an incarnation, with a message from node 1 to node 2.
fn frame(message: &[u8]) -> Vec<u8> {
    let mut one = sealed_link(1, 300, KEY);
    frames_of(&mut one, 2, b"the first", 127);
    frames_of(&mut one, 2, message, 127).remove(0)
}

#[test]
fn sealed_frame_has_golden_bytes() {
    let golden = [
        0x81, 7, 1, 2, 0xAC, 2, 1,    // the header, not encrypted
        0xB9, // the key hint
        0xA1, 0x09, // the message, encrypted
        0x08, 0x8E, 0xFA, 0x0F, 0x0B, 0x96, 0xEC, 0x6E, 0xF7, 0x9A, 0x00, 0x35, 0xC1, 0x57, 0xD4,
        0x9F, // the tag
    ];
    assert_eq!(frame(b"hi"), golden);
}

#[test]
fn message_is_encrypted_and_readable_with_the_key() {
    let frame = frame(b"who holds the lock");
    assert!(frame.windows(4).all(|bytes| bytes != b"lock"));
    assert_eq!(
        receive(&mut sealed_link(2, 1, KEY), &frame),
        Some((1, MessageKind::Peer, b"who holds the lock".to_vec()))
    );
}

#[test]
fn sealed_fragments_reassemble() {
    for mtu in [64, 127, 300] {
        let (mut one, mut two) = (sealed_link(1, 1, KEY), sealed_link(2, 1, KEY));
        for len in [0, 1, mtu - 30, mtu, 2 * mtu, 600] {
            let message: Vec<_> = (0..len).map(|at| at as u8).collect();
            let frames = frames_of(&mut one, 2, &message, mtu);
            let received: Vec<_> = frames.iter().filter_map(|frame| receive(&mut two, frame)).collect();
            assert_eq!(received, [(1, MessageKind::Peer, message)]);
        }
    }
}

#[test]
fn tampered_frame_is_dropped_without_side_effects() {
    let good = frame(b"hello");
    let mut two = sealed_link(2, 1, KEY);
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(receive(&mut two, &bad), None, "bit {bit}");
    }
    for cut in 0..good.len() {
        assert_eq!(receive(&mut two, &good[..cut]), None, "cut at {cut}");
    }
    let dropped = two.counters().dropped;
    assert!(dropped.forged >= 8 * (5 + 16), "{dropped:?}");
    assert_eq!(dropped.total(), two.counters().frames_received);
    // The receiver ignored the incarnations and counters of the forged frames.
    assert!(receive(&mut two, &good).is_some());
}

#[test]
fn sealed_heartbeat_and_reply_fit_one_frame_each() {
    let bytes = |message: &[u8]| {
        let frames = frames_of(&mut sealed_link(1, 300, KEY), 2, message, 127);
        (frames.len(), frames[0].len())
    };
    assert_eq!((bytes(&heartbeat()), bytes(&heartbeat_reply())), ((1, 44), (1, 36)));
}

#[test]
fn replayed_frame_is_dropped_and_counted() {
    let (frame, mut two) = (frame(b"hello"), sealed_link(2, 1, KEY));
    assert!(receive(&mut two, &frame).is_some());
    assert_eq!(receive(&mut two, &frame), None);
    assert_eq!(two.counters().dropped.replayed, 1);
}

#[test]
fn replay_from_a_stale_incarnation_is_dropped() {
    let mut two = sealed_link(2, 1, KEY);
    let old = frames_of(&mut sealed_link(1, 1, KEY), 2, b"old", 127).remove(0);
    assert!(receive(&mut two, &frames_of(&mut sealed_link(1, 2, KEY), 2, b"new", 127)[0]).is_some());
    assert_eq!(receive(&mut two, &old), None);
    assert_eq!(two.counters().dropped.stale_incarnation, 1);
}

#[test]
fn wrong_key_is_distinguished_from_tampering() {
    let (frame, mut two) = (frame(b"hello"), sealed_link(2, 1, [8; 32]));
    assert_eq!(receive(&mut two, &frame), None);
    assert_eq!((two.counters().dropped.other_key, two.counters().dropped.total()), (1, 1));
}

#[test]
fn key_with_the_same_hint_is_still_rejected() {
    let good = frame(b"hello");
    // One key in 256 has the same hint, so about sixteen of 4,096.
    let dropped = (0..4_096_u16).map(|number| {
        let mut key = [9; 32];
        key[..2].copy_from_slice(&number.to_le_bytes());
        let mut two = sealed_link(2, 1, key);
        assert_eq!(receive(&mut two, &good), None);
        two.counters().dropped
    });
    let (other, forged) = dropped.fold((0, 0), |sum, one| (sum.0 + one.other_key, sum.1 + one.forged));
    assert_eq!(other + forged, 4_096);
    assert!((1..64).contains(&forged), "{forged}");
}

#[test]
fn second_key_opens_frames_whatever_the_hint_of_the_first() {
    let (good, mut same_hints) = (frame(b"hello"), 0);
    for number in 0..1_024_u16 {
        let mut key = [9; 32];
        key[..2].copy_from_slice(&number.to_le_bytes());
        let mut config = config(2, 1).sealed(Key::new(key));
        config.second_key = Some(Key::new(KEY));
        let (mut one, mut two) =
            (sealed_link(1, 1, KEY), TestLink::new(config, 2).expect("the settings are valid"));
        assert_eq!(receive(&mut two, &good), Some((1, MessageKind::Peer, b"hello".to_vec())));
        assert_eq!(receive(&mut one, &frames_of(&mut two, 1, b"under the first key", 127)[0]), None);
        same_hints += one.counters().dropped.forged;
    }
    assert!(same_hints > 0);
}

#[test]
fn plain_and_sealed_links_reject_each_other() {
    let plain = frames_of(&mut link(1, 1), 2, b"hello", 127).remove(0);
    let (mut with_key, mut without) = (sealed_link(2, 1, KEY), link(2, 1));
    assert_eq!(receive(&mut with_key, &plain), None);
    assert_eq!(receive(&mut without, &frame(b"hello")), None);
    assert_eq!(with_key.counters().dropped.unauthenticated, 1);
    assert_eq!(without.counters().dropped.other_key, 1);
}

#[test]
fn nonce_never_repeats() {
    // The same message in two incarnations, twice in one, from two nodes, in two clusters, and after a busy
    // radio.
    let (mut one, mut born_again, mut three) =
        (sealed_link(1, 1, KEY), sealed_link(1, 2, KEY), sealed_link(3, 1, KEY));
    let mut elsewhere = config(1, 1).sealed(Key::new(KEY));
    elsewhere.cluster = ClusterId::new(8);
    let mut elsewhere = TestLink::new(elsewhere, 1).expect("the settings are valid");
    let message = [0; 32];
    let mut seen = Vec::new();
    for link in [&mut one, &mut born_again, &mut three, &mut elsewhere] {
        for _ in 0..2 {
            seen.push(frames_of(link, 2, &message, 127)[0][7..39].to_vec());
        }
    }
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), 8);
}

#[test]
fn unsent_frame_consumes_its_counter() {
    let mut one = sealed_link(1, 1, KEY);
    let mut radio = RecordingRadio { busy: true, ..RecordingRadio::new(127) };
    assert!(enqueue(&mut one, 2, b"first"));
    let now = one.deadline().expect("it waits");
    radio.serve(&mut one, now);
    // A part of the frame may have been sent. The next frame must not use the same nonce.
    let (frames, _) = transmit_all(&mut one, 127);
    assert_eq!(frames[0][5], 1, "the counter of the frame: {:?}", frames[0]);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn noise_is_dropped_without_side_effects() {
    let (mut rng, mut two) = (Rng::new(3), sealed_link(2, 1, KEY));
    let good = frame(b"hello");
    for number in 0..50_000_u32 {
        let mut noise: Vec<_> = (0..rng.below(128)).map(|_| rng.next() as u8).collect();
        if rng.below(2) == 0 {
            // Noise with a valid header for this node.
            let len = noise.len().min(8);
            noise[..len].copy_from_slice(&good[..len]);
        }
        assert_eq!(receive(&mut two, &noise), None, "{noise:?}");
        assert_eq!(two.counters().dropped.total(), number + 1);
    }
    assert!(two.counters().dropped.forged > 20_000);
    assert!(receive(&mut two, &good).is_some());
}

#[test]
fn key_is_not_in_debug_output() {
    let config: LinkConfig = config(1, 1).sealed(Key::new([0xAB; 32]));
    let shown = format!("{config:?}");
    assert!(shown.contains("Key(..)") && !shown.contains("171") && !shown.contains("AB"), "{shown}");
}
