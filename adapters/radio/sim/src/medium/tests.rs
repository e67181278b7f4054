use super::*;

fn at(micros: u64) -> Instant {
    Instant::from_micros(micros)
}

fn lossless_medium(stations: usize) -> Medium {
    Medium::new(Conditions::default(), stations, 7)
}

fn drain(medium: &mut Medium, now: Instant) -> Vec<(usize, Vec<u8>)> {
    std::iter::from_fn(|| medium.next_arrival(now)).map(|arrival| (arrival.to.0, arrival.frame)).collect()
}

#[test]
fn frame_arrives_after_its_airtime() {
    let mut medium = lossless_medium(3);
    // (6 + 19) bytes at 250 kbit/s
    assert_eq!(medium.send(at(0), Station(0), &[9; 19]), Ok(at(800)));
    assert_eq!(medium.deadline(), Some(at(800)));
    assert_eq!(medium.next_arrival(at(799)), None);
    assert_eq!(drain(&mut medium, at(800)), [(1, vec![9; 19]), (2, vec![9; 19])]);
    assert_eq!(medium.deadline(), None);
}

#[test]
fn station_defers_to_a_transmission_it_hears() {
    let mut medium = lossless_medium(3);
    medium.send(at(0), Station(0), &[1; 60]).expect("free");
    assert_eq!(medium.send(at(192), Station(1), &[2]), Err(ChannelBusy));
    assert_eq!(medium.send(at(100), Station(0), &[2]), Err(ChannelBusy), "one frame at a time");
    assert!(medium.is_free(at(10_000), Station(1)));
}

#[test]
fn overlapping_transmissions_collide() {
    let mut medium = lossless_medium(3);
    medium.send(at(0), Station(0), &[1; 60]).expect("free");
    medium.send(at(191), Station(1), &[2; 60]).expect("not heard yet");
    assert_eq!(drain(&mut medium, at(10_000)), []);
    assert_eq!(medium.counters().collided, 4);
}

#[test]
fn loss_matches_its_rate_and_is_deterministic() {
    let run = |seed| {
        let mut medium = Medium::new(Conditions { loss: 0.2, ..Conditions::default() }, 2, seed);
        let mut got = Vec::new();
        for round in 0..5_000_u64 {
            medium.send(at(round * 10_000), Station(0), &round.to_le_bytes()).expect("free");
            got.extend(drain(&mut medium, at(round * 10_000 + 9_999)));
        }
        got
    };
    let got = run(1);
    assert!((3_800..4_200).contains(&got.len()), "{}", got.len());
    assert_eq!(got, run(1));
    assert_ne!(got, run(2));
}

#[test]
fn jammed_station_neither_sends_nor_receives() {
    let mut medium = lossless_medium(3);
    medium.send(at(0), Station(0), &[1]).expect("free");
    medium.set_jammed(Station(1), true);
    assert_eq!(drain(&mut medium, at(5_000)), [(2, vec![1])], "a frame that is on its way is lost too");
    assert_eq!(medium.send(at(5_000), Station(1), &[2]), Err(ChannelBusy));
    medium.set_jammed(Station(1), false);
    medium.send(at(6_000), Station(1), &[3]).expect("free again");
    assert_eq!(drain(&mut medium, at(10_000)).len(), 2);
}

#[test]
fn partitions_are_isolated() {
    let mut medium = lossless_medium(4);
    medium.set_partition(Station(2), 1);
    medium.set_partition(Station(3), 1);
    medium.send(at(0), Station(0), &[1; 40]).expect("free");
    medium.send(at(500), Station(2), &[2; 40]).expect("it does not hear the other");
    assert_eq!(drain(&mut medium, at(10_000)), [(1, vec![1; 40]), (3, vec![2; 40])]);
}

#[test]
fn corruption_flips_bits_only() {
    let mut medium = Medium::new(Conditions { corruption: 1.0, ..Conditions::default() }, 2, 3);
    medium.send(at(0), Station(0), &[0; 40]).expect("free");
    let (_, frame) = drain(&mut medium, at(10_000)).remove(0);
    assert_eq!(frame.len(), 40);
    assert!(frame.iter().any(|&byte| byte != 0));
}

#[test]
fn oversized_frame_takes_airtime_but_is_lost() {
    let mut medium = lossless_medium(2);
    let end = medium.send(at(0), Station(0), &[0; 128]).expect("free");
    assert!(!medium.is_free(at(1_000), Station(1)));
    assert_eq!(drain(&mut medium, end), []);
    assert_eq!(medium.counters().oversized, 1);
}
