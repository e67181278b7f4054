//! Guarantees of a link.

use core::time::Duration;
use quorate::ClusterId;
#[cfg(not(quorate_narrow))]
use quorate::NodeId;
use quorate_radio::{Counters, DutyCycle, Link, LinkConfig, MessageKind, Phy};
use quorate_support::radio::*;

fn message(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 7 + at / 256) as u8).collect()
}

#[test]
fn short_message_takes_one_frame() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    let frames = frames_of(&mut one, 2, &message(100), 127);
    assert_eq!(frames.len(), 1);
    assert_eq!(receive(&mut two, &frames[0]), Some((1, MessageKind::Peer, message(100))));
}

#[test]
fn messages_of_any_length_reassemble() {
    for mtu in [64, 127, 300] {
        let (mut one, mut two) = (link(1, 1), link(2, 1));
        for len in 0..=600 {
            let frames = frames_of(&mut one, 2, &message(len), mtu);
            let (last, before) = frames.split_last().expect("at least one");
            assert!(before.iter().all(|frame| receive(&mut two, frame).is_none()));
            assert_eq!(
                receive(&mut two, last),
                Some((1, MessageKind::Peer, message(len))),
                "{len} bytes, {mtu}"
            );
        }
        assert_eq!(two.counters().dropped.total(), 0);
        assert_eq!(two.counters().messages_received, 601);
    }
}

#[test]
fn message_is_fragmented_only_if_it_does_not_fit() {
    for mtu in [64, 127, 300] {
        let overhead = frames_of(&mut link(1, 1), 2, &[], mtu)[0].len();
        assert_eq!(overhead, 10);
        assert_eq!(frames_of(&mut link(1, 1), 2, &message(mtu - overhead), mtu).len(), 1);
        assert_eq!(frames_of(&mut link(1, 1), 2, &message(mtu - overhead + 1), mtu).len(), 2);
    }
}

#[test]
fn oversized_message_is_rejected_and_counted() {
    let mut one = link(1, 1);
    assert!(!enqueue(&mut one, 2, &message(601)));
    assert!(!enqueue(&mut one, 1, b"to myself"));
    assert_eq!((one.counters().rejected, one.counters().too_long), (2, 1));
    assert_eq!(one.deadline(), None);
}

#[test]
fn dropped_frames_are_counted_by_reason() {
    let (mut two, mut three) = (link(2, 1), link(3, 1));
    let mut foreign =
        TestLink::new(config_with(|config| config.cluster = ClusterId::new(8)), 1).expect("sound");
    let frame = frames_of(&mut link(1, 1), 2, b"hello", 127).remove(0);
    assert_eq!(receive(&mut three, &frame), None);
    assert_eq!(receive(&mut foreign, &frame), None);
    assert_eq!(receive(&mut link(1, 1), &frame), None);
    let mut damaged = frame.clone();
    damaged[6] ^= 1;
    assert_eq!(receive(&mut two, &damaged), None);
    assert_eq!(three.counters().dropped.overheard, 1);
    assert_eq!(foreign.counters().dropped.foreign, 1);
    assert_eq!(two.counters().dropped.damaged, 1);
    assert_eq!(two.counters().dropped.total(), 1);
}

#[test]
fn duplicate_node_id_is_counted() {
    let mut one = link(1, 1);
    let frame = frames_of(&mut link(1, 1), 2, b"hello", 127).remove(0);
    assert_eq!(receive(&mut one, &frame), None);
    assert_eq!(one.counters().dropped.own_id, 1);
}

#[test]
fn duplicate_frame_is_dropped() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    let frame = frames_of(&mut one, 2, b"hello", 127).remove(0);
    assert!(receive(&mut two, &frame).is_some());
    assert_eq!(receive(&mut two, &frame), None);
    assert_eq!(two.counters().dropped.replayed, 1);
}

#[test]
fn frame_of_a_stale_incarnation_is_dropped() {
    let mut two = link(2, 1);
    let old = [b"a", b"b"].map(|message| frames_of(&mut link(1, 1), 2, message, 127).remove(0));
    assert!(receive(&mut two, &old[0]).is_some());
    let new = frames_of(&mut link(1, 2), 2, b"c", 127).remove(0);
    assert!(receive(&mut two, &new).is_some());
    assert_eq!(receive(&mut two, &old[1]), None);
    assert_eq!(two.counters().dropped.stale_incarnation, 1);
}

#[test]
fn new_incarnation_restarts_the_frame_counter() {
    let mut two = link(2, 1);
    let mut one = link(1, 1);
    for _ in 0..100 {
        let frame = frames_of(&mut one, 2, b"again", 127).remove(0);
        assert!(receive(&mut two, &frame).is_some());
    }
    let frame = frames_of(&mut link(1, 2), 2, b"born", 127).remove(0);
    assert!(receive(&mut two, &frame).is_some());
}

#[test]
fn lost_fragment_loses_only_its_message() {
    for lost in 0..3 {
        let (mut one, mut two) = (link(1, 1), link(2, 1));
        let mut fragments = frames_of(&mut one, 2, &message(300), 127);
        assert_eq!(fragments.len(), 3);
        fragments.remove(lost);
        assert!(fragments.iter().all(|piece| receive(&mut two, piece).is_none()), "without piece {lost}");
        let next = frames_of(&mut one, 2, &message(200), 127);
        let received: Vec<_> = next.iter().filter_map(|piece| receive(&mut two, piece)).collect();
        assert_eq!(received, [(1, MessageKind::Peer, message(200))], "without piece {lost}");
        assert_eq!(two.counters().incomplete, u32::from(lost > 0));
    }
}

#[test]
fn fragments_of_two_messages_never_mix() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    let (old, new) = (frames_of(&mut one, 2, &[1; 200], 127), frames_of(&mut one, 2, &[2; 200], 127));
    assert_eq!(receive(&mut two, &old[0]), None);
    assert_eq!(receive(&mut two, &new[1]), None, "the end of another message");
    assert_eq!(receive(&mut two, &old[1]), None, "the earlier message was abandoned");
    assert_eq!(two.counters().dropped.orphaned_fragments, 2);
    assert_eq!(two.counters().incomplete, 1);
}

#[test]
fn fragments_of_two_incarnations_never_mix() {
    let mut two = link(2, 1);
    let (old, new) =
        (frames_of(&mut link(1, 1), 2, &[1; 200], 127), frames_of(&mut link(1, 2), 2, &[2; 200], 127));
    assert_eq!(receive(&mut two, &old[0]), None);
    assert_eq!(receive(&mut two, &new[1]), None);
    assert_eq!(two.counters().dropped.orphaned_fragments, 1);
    assert_eq!(two.counters().incomplete, 1);
}

#[test]
fn fragments_of_several_senders_reassemble_concurrently() {
    let mut two = link(2, 1);
    let from = |id: u64| frames_of(&mut link(id, 1), 2, &[id as u8; 200], 127);
    let (one, three, four) = (from(1), from(3), from(4));
    for fragments in [&one, &three, &four] {
        assert_eq!(receive(&mut two, &fragments[0]), None);
    }
    assert_eq!(two.counters().dropped.reassembly_full, 1, "two fit at a time");
    assert_eq!(receive(&mut two, &three[1]), Some((3, MessageKind::Peer, vec![3; 200])));
    assert_eq!(receive(&mut two, &one[1]), Some((1, MessageKind::Peer, vec![1; 200])));
    assert_eq!(receive(&mut two, &four[1]), None);
}

#[test]
fn reassembly_timeout_frees_the_slot() {
    let mut two = link(2, 1);
    let from = |id: u64| frames_of(&mut link(id, 1), 2, &[id as u8; 200], 127);
    let (one, three, four) = (from(1), from(3), from(4));
    assert_eq!(receive_at(&mut two, 0, &one[0]), None);
    assert_eq!(receive_at(&mut two, 0, &three[0]), None);
    let late = 1_000_001;
    assert_eq!(receive_at(&mut two, late, &four[0]), None);
    assert_eq!(receive_at(&mut two, late, &one[1]), None);
    assert_eq!(receive_at(&mut two, late, &four[1]), Some((4, MessageKind::Peer, vec![4; 200])));
    assert_eq!(two.counters().incomplete, 2);
}

#[test]
fn oversized_reassembly_is_dropped() {
    let mut two = Link::<4, 200, 150>::new(config(2, 1), 2).expect("sound");
    let fragments = frames_of(&mut link(1, 1), 2, &message(300), 127);
    for fragment in fragments {
        assert!(two.receive(instant(0), &mut fragment.clone()).is_none());
    }
    assert_eq!((two.counters().dropped.too_long, two.counters().dropped.orphaned_fragments), (1, 1));
}

#[test]
fn full_peer_table_rejects_new_peers_until_timeout() {
    let mut two = link(2, 1);
    for id in [1, 3, 4, 5] {
        assert!(receive_at(&mut two, 0, &frames_of(&mut link(id, 1), 2, b"hello", 127)[0]).is_some());
    }
    let stranger = frames_of(&mut link(6, 1), 2, b"hello", 127).remove(0);
    assert_eq!(receive_at(&mut two, 59_999_999, &stranger), None);
    assert_eq!(two.counters().dropped.peer_table_full, 1);
    assert!(receive_at(&mut two, 60_000_000, &stranger).is_some());
}

#[test]
fn short_messages_precede_fragments_without_starving_them() {
    let mut one = link(1, 1);
    for number in 0..2 {
        assert!(enqueue(&mut one, 2, &[number; 200]));
    }
    for number in 0..18 {
        assert!(enqueue(&mut one, 3, &[number; 8]));
    }
    let lengths: Vec<_> = transmit_all(&mut one, 127).0.iter().map(Vec::len).collect();
    let long: Vec<_> = lengths.iter().enumerate().filter(|&(_, &len)| len > 40).map(|(at, _)| at).collect();
    assert_eq!(long, [4, 9, 14, 19]);
}

#[test]
fn fragmented_messages_are_sent_one_after_another() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    assert!(enqueue(&mut one, 2, &[1; 300]));
    assert!(enqueue(&mut one, 2, &[2; 300]));
    let received: Vec<_> =
        transmit_all(&mut one, 127).0.iter().filter_map(|frame| receive(&mut two, frame)).collect();
    assert_eq!(received, [(1, MessageKind::Peer, vec![1; 300]), (1, MessageKind::Peer, vec![2; 300])]);
}

#[test]
fn full_queue_evicts_oldest_peer_message_but_no_reply() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    assert!(enqueue_at(&mut one, 0, 2, MessageKind::Reply, &[0; 100]));
    assert!(enqueue_at(&mut one, 0, 3, MessageKind::Peer, &[1; 400]));
    assert!(enqueue_at(&mut one, 0, 2, MessageKind::Peer, &[2; 400]));
    assert!(enqueue_at(&mut one, 0, 2, MessageKind::Peer, &[3; 300]), "the older one for the same node goes");
    assert!(enqueue_at(&mut one, 0, 2, MessageKind::Request, &[4; 400]), "the newer one goes too");
    assert!(
        !enqueue_at(&mut one, 0, 2, MessageKind::Request, &[5; 600]),
        "client messages get half of the capacity"
    );
    let counters = *one.counters();
    assert_eq!((counters.evicted, counters.rejected), (2, 1));
    let received: Vec<_> =
        transmit_all(&mut one, 300).0.iter().filter_map(|frame| receive(&mut two, frame)).collect();
    assert_eq!(received, [(1, MessageKind::Reply, vec![0; 100]), (1, MessageKind::Request, vec![4; 400])]);
}

#[test]
fn duplicate_message_is_queued_once() {
    let mut one = link(1, 1);
    for _ in 0..3 {
        assert!(enqueue(&mut one, 2, b"vote for me"));
    }
    assert_eq!(transmit_all(&mut one, 127).0.len(), 1);
}

#[test]
fn equal_messages_share_their_frames() {
    for len in [20, 300] {
        let mut one = link(1, 1);
        [2, 4, 64].into_iter().for_each(|to| assert!(enqueue(&mut one, to, &message(len))));
        let (frames, _) = transmit_all(&mut one, 127);
        assert_eq!(frames.len(), len.div_ceil(100));
        for id in [2, 3, 4, 64, 65] {
            let mut other = link(id, 1);
            let received = frames.iter().find_map(|frame| receive(&mut other, frame));
            assert_eq!(received, (id % 2 == 0).then(|| (1, MessageKind::Peer, message(len))), "node {id}");
        }
    }
}

#[test]
fn shared_frame_keeps_the_order_of_each_receiver() {
    let (mut one, mut three) = (link(1, 1), link(3, 1));
    for (to, message) in [(2, b"second"), (3, b"first!"), (3, b"second"), (65, b"second")] {
        assert!(enqueue(&mut one, to, message));
    }
    let (frames, _) = transmit_all(&mut one, 127);
    let received: Vec<_> = frames.iter().filter_map(|frame| Some(receive(&mut three, frame)?.2)).collect();
    assert_eq!((frames.len(), received), (4, vec![b"first!".to_vec(), b"second".to_vec()]));
}

#[test]
fn reply_takes_its_slot_before_earlier_messages() {
    let mut one = link(1, 1);
    for to in 2..=3 {
        assert!(enqueue(&mut one, to, b"append"));
    }
    let (frames, _) = transmit_all(&mut one, 127);

    let mut two = link(2, 1);
    for kind in [MessageKind::Claim, MessageKind::Contact, MessageKind::Request] {
        assert!(enqueue_at(&mut two, 0, 1, kind, b"earlier"));
    }
    assert!(receive(&mut two, &frames[0]).is_some());
    assert!(enqueue(&mut two, 1, b"reply"));

    let (frames, _) = transmit_all(&mut two, 127);
    assert_eq!(receive(&mut one, &frames[0]).expect("it is whole").2, b"reply");
}

#[test]
fn replies_to_a_shared_frame_have_slots_of_their_own() {
    let mut one = link(1, 1);
    (2..=7).for_each(|to| assert!(enqueue(&mut one, to, b"append")));
    let (frames, sent_at) = transmit_all(&mut one, 127);
    let mut end = instant(sent_at).after(Phy::IEEE_802_15_4.airtime(frames[0].len()));
    let arrival = end.as_micros();
    let mut replies = [2, 3, 4, 5, 6, 7].map(|id| {
        let mut follower = link(id, 1);
        assert!(receive_at(&mut follower, arrival, &frames[0]).is_some());
        assert!(enqueue_at(&mut follower, arrival + 500, 1, MessageKind::Peer, &heartbeat_reply()));
        transmit_all(&mut follower, 127)
    });

    replies.sort_by_key(|(_, start)| *start);
    for (reply, start) in replies {
        // The receiver has a millisecond for each reply.
        let gap = instant(start).since(end);
        assert!((Duration::from_millis(1)..Duration::from_micros(2_500)).contains(&gap), "{gap:?}");
        end = instant(start).after(Phy::IEEE_802_15_4.airtime(reply[0].len()));
    }
    assert!(enqueue_at(&mut one, arrival, 2, MessageKind::Peer, b"next"));
    assert!(one.deadline() >= Some(end), "the sender leaves the slots free");
}

#[test]
fn sender_leaves_time_for_the_answer_of_a_single_member() {
    let next_frame_after = |kind| {
        let mut one = link(1, 1);
        assert!(enqueue_at(&mut one, 0, 2, kind, b"first"));
        let (_, sent_at) = transmit_all(&mut one, 127);
        assert!(enqueue_at(&mut one, sent_at, 3, kind, b"second"));
        one.deadline().expect("a message waits")
    };

    let pause = next_frame_after(MessageKind::Peer).since(next_frame_after(MessageKind::Reply));
    assert!(pause > Phy::IEEE_802_15_4.airtime(heartbeat_reply().len()), "{pause:?}");
}

#[test]
fn queued_message_expires() {
    let mut one = TestLink::new(config_with(|config| config.lifetime_micros = 1_000_000), 1).expect("sound");
    assert!(enqueue_at(&mut one, 0, 2, MessageKind::Request, b"old"));
    assert!(enqueue_at(&mut one, 500_000, 2, MessageKind::Request, b"new"));
    let mut radio = RecordingRadio::new(127);
    radio.serve(&mut one, instant(1_000_001));
    assert_eq!(radio.sent.len(), 1);
    assert_eq!(one.counters().expired, 1);
    assert_eq!(one.deadline(), None);
}

#[test]
fn expired_message_stops_between_its_fragments() {
    let (config, mut two) = (config_with(|config| config.lifetime_micros = 1_000_000), link(2, 1));
    let mut one = TestLink::new(config, 1).expect("sound");
    let mut radio = RecordingRadio::new(127);
    assert!(enqueue_at(&mut one, 0, 2, MessageKind::Peer, &[1; 300]));
    radio.serve(&mut one, instant(100_000));
    assert!(enqueue_at(&mut one, 1_000_001, 2, MessageKind::Peer, &[2; 300]));
    radio.sent.extend(transmit_all(&mut one, 127).0);
    let received: Vec<_> = radio.sent.iter().filter_map(|frame| receive(&mut two, frame)).collect();
    assert_eq!(received, [(1, MessageKind::Peer, vec![2; 300])]);
    assert_eq!(one.counters().expired, 1);
}

#[test]
fn busy_channel_delays_frames_without_loss() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    let mut radio = RecordingRadio { busy: true, ..RecordingRadio::new(127) };
    assert!(enqueue(&mut one, 2, &message(300)));
    for _ in 0..5 {
        let before = one.deadline().expect("it waits");
        radio.serve(&mut one, before);
        assert!(one.deadline().expect("it still waits") > before);
    }
    assert_eq!((one.counters().channel_busy, one.counters().frames_sent), (5, 0));
    let received: Vec<_> =
        transmit_all(&mut one, 127).0.iter().filter_map(|frame| receive(&mut two, frame)).collect();
    assert_eq!(received, [(1, MessageKind::Peer, message(300))]);
}

#[test]
fn frames_are_spaced_by_airtime_and_turnaround() {
    let mut one = link(1, 1);
    let mut radio = RecordingRadio::new(127);
    assert!(enqueue(&mut one, 2, &message(300)));
    let first = one.deadline().expect("it waits");
    radio.serve(&mut one, first);
    radio.serve(&mut one, first);
    assert_eq!(radio.sent.len(), 1);
    let airtime = Phy::IEEE_802_15_4.airtime(127) + Duration::from_micros(192);
    assert!(one.deadline().expect("there is more").since(first) >= airtime);
}

#[test]
fn sent_frames_bytes_and_airtime_are_counted() {
    let mut one = link(1, 1);
    let (frames, _) = (frames_of(&mut one, 2, &message(300), 127), ());
    let Counters { frames_sent, bytes_sent, airtime_micros, messages_sent, .. } = *one.counters();
    let bytes: usize = frames.iter().map(Vec::len).sum();
    assert_eq!((frames_sent, bytes_sent, messages_sent), (3, bytes as u64, 1));
    assert_eq!(airtime_micros, bytes as u64 * 32 + 3 * 256);
}

#[test]
fn exhausted_duty_cycle_sets_the_deadline() {
    let duty = DutyCycle { permille: 10, period: Duration::from_secs(60) };
    let mut one = TestLink::new(config_with(|config| config.duty_cycle = duty), 1).expect("sound");
    let (mut radio, mut now) = (RecordingRadio::new(127), instant(0));
    for number in 0..=255 {
        assert!(enqueue_at(&mut one, now.as_micros(), 2, MessageKind::Peer, &[number; 100]));
        while let Some(next) = one.deadline() {
            now = next;
            radio.serve(&mut one, now);
        }
    }
    assert!(one.counters().duty_cycle_exceeded > 0);
    let share = one.counters().airtime_micros * 1000 / now.as_micros();
    assert!((5..=10).contains(&share), "{share} permille of {now:?}");
}

#[test]
fn invalid_config_is_refused() {
    let refused = |change: fn(&mut LinkConfig)| TestLink::new(config_with(change), 1).is_err();
    #[cfg(not(quorate_narrow))] // The longest ID then fits.
    assert!(Link::<1, 99, 64, 41>::new(config_with(|config| config.id = NodeId::new(u64::MAX)), 1).is_err());
    assert!(Link::<1, 99, 64, 41>::new(config(1, 1), 1).is_ok());
    assert!(refused(|config| config.duty_cycle.permille = 0));
    assert!(refused(|config| config.duty_cycle = DutyCycle { permille: 1, period: Duration::from_secs(1) }));
    assert!(refused(|config| config.backoff.min_exponent = config.backoff.max_exponent + 1));
}

fn config_with(change: impl FnOnce(&mut LinkConfig)) -> LinkConfig {
    let mut config = config(1, 1);
    change(&mut config);
    config
}

#[test]
fn heartbeat_and_reply_fit_one_frame_each() {
    let bytes = |message: &[u8]| {
        let frames = frames_of(&mut link(1, 300), 2, message, 127);
        (frames.len(), frames[0].len())
    };
    // Three more bytes when the frame counter is in the millions.
    assert_eq!((bytes(&heartbeat()), bytes(&heartbeat_reply())), ((1, 31), (1, 23)));
}

#[test]
fn message_of_over_128_fragments_is_rejected() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    assert!(enqueue(&mut one, 2, &message(600)));
    assert!(enqueue(&mut one, 2, &message(100)));
    let (frames, _) = transmit_all(&mut one, 16);
    let received: Vec<_> = frames.iter().filter_map(|frame| receive(&mut two, frame)).collect();
    assert_eq!(received, [(1, MessageKind::Peer, message(100))]);
    assert_eq!((one.counters().rejected, one.counters().too_long), (1, 1));
}

#[test]
fn late_fragments_do_not_disturb_a_reassembly() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    let (old, new) = (frames_of(&mut one, 2, &[1; 200], 127), frames_of(&mut one, 2, &[2; 200], 127));
    assert_eq!(receive(&mut two, &new[0]), None);
    assert_eq!(receive(&mut two, &old[0]), None);
    assert_eq!(receive(&mut two, &old[1]), None);
    assert_eq!(receive(&mut two, &new[1]), Some((1, MessageKind::Peer, vec![2; 200])));
    assert_eq!(two.counters().dropped.orphaned_fragments, 2);
}

#[test]
fn full_queue_evicts_a_message_to_the_same_node_first() {
    let (mut one, mut two, mut three) = (link(1, 1), link(2, 1), link(3, 1));
    assert!(enqueue(&mut one, 3, &[1; 400]));
    assert!(enqueue(&mut one, 2, &[2; 400]));
    assert!(enqueue(&mut one, 2, &[3; 400]));
    let (frames, _) = transmit_all(&mut one, 300);
    let received =
        |link: &mut TestLink| frames.iter().filter_map(|frame| receive(link, frame)).collect::<Vec<_>>();
    assert_eq!(received(&mut three), [(1, MessageKind::Peer, vec![1; 400])]);
    assert_eq!(received(&mut two), [(1, MessageKind::Peer, vec![3; 400])]);
}

#[test]
fn partly_sent_message_is_not_evicted() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    let mut radio = RecordingRadio::new(127);
    assert!(enqueue(&mut one, 2, &[1; 300]));
    let now = one.deadline().expect("it waits");
    radio.serve(&mut one, now);
    for number in 2..=4 {
        assert!(enqueue(&mut one, 2, &[number; 400]));
    }
    radio.sent.extend(transmit_all(&mut one, 127).0);
    let received: Vec<_> = radio.sent.iter().filter_map(|frame| receive(&mut two, frame)).collect();
    assert_eq!(received, [(1, MessageKind::Peer, vec![1; 300]), (1, MessageKind::Peer, vec![4; 400])]);
}

#[test]
fn client_messages_take_at_most_half_of_the_queue() {
    let mut one = link(1, 1);
    let taken =
        (0..100).filter(|&number| enqueue_at(&mut one, 0, 2, MessageKind::Reply, &[number; 32])).count();
    assert!((10..=11).contains(&taken), "{taken} of 51 bytes each, in 1024");
    assert!(enqueue(&mut one, 2, &[0; 400]), "messages of the machine are still accepted");
    assert_eq!(one.counters().evicted, 0);
}

#[test]
fn messages_survive_a_shrinking_mtu() {
    let (mut one, mut two) = (link(1, 1), link(2, 1));
    let mut radio = RecordingRadio::new(127);
    for number in 0..5 {
        assert!(enqueue(&mut one, 2, &[number; 100]));
    }
    assert!(enqueue(&mut one, 2, &[9; 300]));
    for _ in 0..5 {
        let now = one.deadline().expect("more waits");
        radio.serve(&mut one, now);
    }
    // A fragment has been sent, so the rest of the queue is no longer one frame.
    radio.sent.extend(transmit_all(&mut one, 64).0);
    let received: Vec<_> = radio.sent.iter().filter_map(|frame| receive(&mut two, frame)).collect();
    assert_eq!(received.len(), 6);
    assert!(
        received.contains(&(1, MessageKind::Peer, vec![9; 300]))
            && received.contains(&(1, MessageKind::Peer, vec![4; 100]))
    );
}
