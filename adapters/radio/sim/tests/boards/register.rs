//! The register and its lock on simulated boards.

use quorate::codec;
use quorate::paxos::{Update, synod::Ballot};
use quorate::{Instant, NodeId};
use quorate_embassy::{Board, NoWatchdog, Region, Register};
use quorate_radio::{Config, Error, Key, Link, LinkConfig, MessageKind, Phy, RegisterMemory};
use quorate_radio_sim::{Chip, Conditions, Entropy, Nor, World};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const PHY: Phy = Phy::IEEE_802_15_4;

#[test]
fn seven_boards_keep_the_longest_value_across_resets() {
    let mut world = World::new(Conditions::default(), 1);
    let chips = [(); 7].map(|()| Chip(Rc::new(Nor::new(2, 1).into())));
    let count = Rc::new(Cell::new(0));
    for round in 1..=2 {
        for (at, flash) in chips.iter().cloned().enumerate() {
            world.power_off(at);
            let mut config = Config::new(u32::MAX.into(), at as u64 + 1);
            config.key = Some(Key::new([7; 32]));
            let board = Board {
                config,
                radio: world.antenna(at),
                rng: world.entropy(),
                watchdog: NoWatchdog,
                flash,
                region: Region::<0, 8192>,
            };
            let register = Rc::new(Register::<[[u8; 32]; 4], 7>::new());
            let (running, count) = (register.clone(), count.clone());
            world.spawn(at, async move { panic!("{}", running.run(board, &[1, 2, 3, 4, 5, 6, 7]).await) });
            world.spawn(at, async move {
                embassy_time::Timer::after_secs(3 + at as u64).await;
                let changed = register.update(|value| Some([[value[3][31] + 1; 32]; 4])).await;
                count.set(changed.expect("a majority").expect("it is allowed")[0][0]);
            });
        }
        world.run_for(Duration::from_secs(15));
        assert_eq!(count.get(), 7 * round);
    }
}

#[test]
fn messages_have_golden_bytes() {
    let mut world = World::new(Conditions::default(), 1);
    let [first, _] = [0, 1].map(|at| {
        let config = Config::new(7, at as u64 + 1).insecure();
        let flash = Nor::<4, 4096>::new(2, 1);
        let board = Board {
            config,
            radio: world.antenna(at),
            rng: world.entropy(),
            watchdog: NoWatchdog,
            flash,
            region: Region::<0, 8192>,
        };
        let register = Rc::new(Register::<u8, 2>::new());
        let running = register.clone();
        world.spawn(at, async move { panic!("{}", running.run(board, &[1, 2]).await) });
        register
    });
    world.run_for(Duration::from_secs(2));
    world.channel.borrow_mut().recording = Some(Vec::new());
    world.spawn(0, async move { assert_eq!(first.set(9).await, Ok(())) });
    world.run_for(Duration::from_secs(1));
    let frames = world.channel.borrow_mut().recording.take().expect("it was set");
    // The third frame proposes the value. Its header, the ID of the request and its checksum are left out.
    let mut message = &frames[2][6..frames[2].len() - 4];
    let (promise_and_tag, _): ([u8; 4], u64) = codec::decode(&mut message).expect("a message");
    assert_eq!(
        (promise_and_tag, message),
        ([0x81, 0x80, 8, 2], &[0, 0x81, 0x80, 4, 9, 1, 0x81, 0x80, 4][..])
    );
}

#[test]
fn invalid_list_of_boards_is_refused() {
    for boards in [[2, 3, 4], [1, 2, 2], [1, 2, 65_536]] {
        let config = Config::new(7, 1).insecure();
        let mut memory = RegisterMemory::<Update<u8>, 3>::new(
            &config,
            PHY,
            &mut Entropy::new(1),
            &boards,
            Instant::default(),
        );
        let started = memory.start(&config, &boards, Nor::<4, 4096>::new(2, 1), 0..8192);
        assert!(matches!(started, Err(Error::InvalidConfig(_))), "{boards:?}");
    }
}

#[test]
fn sender_without_admission_gets_no_promise() {
    let config = Config::new(7, 1).insecure();
    let flash = Chip(Rc::new(Nor::new(2, 1).into()));
    let mut memory = RegisterMemory::<Update<u8>, 3>::new(
        &config,
        PHY,
        &mut Entropy::new(1),
        &[1, 2, 3],
        Instant::default(),
    );
    let mut board = memory.start(&config, &[1, 2, 3], flash.clone(), 0..8192).expect("it is blank");
    board.poll(Instant::default()).expect("it runs");
    let before = flash.0.borrow().cells.clone();
    for (id, kind) in [(2, MessageKind::Peer), (2, MessageKind::Request), (4, MessageKind::Peer)] {
        let mut link =
            Link::<1, 256, 64>::new(LinkConfig::new(config.cluster, NodeId::new(id), 1, PHY).insecure(), 1)
                .expect("it is valid");
        let prepare = (Ballot::ZERO, [1_u8, 9, 0], Ballot::ZERO.next(id as u16));
        link.enqueue(Instant::default(), config.id, kind, |buffer| codec::encode(&prepare, buffer));
        let now = link.deadline().expect("a message");
        board.receive(now, &mut link.transmit(now, 127).expect("it is due").frame().to_vec());
        board.poll(now).expect("it runs");
    }
    assert!(flash.0.borrow().cells == before);
    assert_eq!(board.link().counters().dropped.not_admitted, 3);
}
