//! The requests of clients, also among forged frames.

use super::*;

fn lone_client() -> quorate_radio::Client<'static, Ledger> {
    let config = Config::new(radio::CLUSTER.get(), 20).insecure();
    quorate_radio::Client::new(&config, Phy::IEEE_802_15_4, &mut Entropy::new(1), &[1])
        .expect("the settings are valid")
}

/// The frame of a request from board 31 to a founder.
pub(super) fn request_frame(at: usize, packet: &[u8]) -> Vec<u8> {
    let mut link = radio::link(31, 1);
    radio::enqueue_at(&mut link, 0, at as u64 + 1, MessageKind::Request, packet);
    radio::transmit_all(&mut link, 127).0.remove(0)
}

/// From now on, an attacker sends this frame, with pauses between the copies.
pub(super) fn repeat(world: &mut World, frame: Vec<u8>, pause_millis: u64) {
    let mut antenna = world.antenna(World::INTERFERENCE);
    world.power_off(World::INTERFERENCE);
    world.spawn(World::INTERFERENCE, async move {
        loop {
            let _ = antenna.send(&frame).await;
            Timer::after_millis(pause_millis).await;
        }
    });
}

#[test]
fn client_that_lacks_the_new_key_is_not_told_of_a_busy_leader() {
    let keys = |config: &mut Config| *config = config.clone().with_keys([2; 32], Some([1; 32]));
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, keys);
    let client = cluster.add(20, None);
    let config = &mut cluster.boards[client].config;
    config.key = config.second_key.take();
    cluster.boot_all();
    assert_eq!(count(&mut cluster, client), Err(CommandError::TimedOut));
}

#[test]
fn forged_headers_do_not_keep_a_client_off_the_channel() {
    let mut forger = radio::link(1, 1);
    (2..10).for_each(|to| assert!(radio::enqueue(&mut forger, to, &[0])));
    let frame = radio::transmit_all(&mut forger, 127).0.remove(0);
    let mut client = lone_client();
    client.request(radio::instant(0), Request::Command((1, 0)));
    client.poll(radio::instant(0));
    assert!((0..100).map(|step| radio::instant(step * 5_000)).any(|now| {
        client.receive(now, &mut frame.clone());
        client.link().transmit(now, 127).is_some()
    }));
}

#[test]
fn client_that_shares_the_log_waits_for_its_next_turn() {
    for (entries_of_others, may_continue) in [(0, true), (1, false)] {
        let (mut client, mut leader, mut now) = (lone_client(), radio::link(1, 1), radio::instant(0));
        client.request(now, Request::Command((1, 0)));
        let index = 6 + entries_of_others;
        for (since, response) in [(5, None), (index, Some(Response::Applied(Index::new(index), 1_u32)))] {
            client.poll(now);
            now = client.link().deadline().expect("a request");
            let sent = client.link().transmit(now, 127).expect("it is due");
            let (.., request) = radio::receive(&mut leader, sent.frame()).expect("a request");
            sent.sent(now);
            // The ID has one byte, and the number of the call seven.
            let mut packet = request[..8].to_vec();
            radio::put_number(&mut packet, since);
            radio::put_number(&mut packet, 0);
            let mut packet = heapless::Vec::<u8, 64>::from_slice(&packet).expect("it fits");
            response.iter().for_each(|response| codec::encode(response, &mut packet).expect("it fits"));
            radio::enqueue_at(&mut leader, 0, 20, MessageKind::Reply, &packet);
            client.receive(now, &mut radio::transmit_all(&mut leader, 127).0[0]);
        }
        assert!(client.take_response().is_some());
        client.request(now, Request::Command((1, 0)));
        client.poll(now);
        assert_eq!(client.link().deadline().is_some(), may_continue);
    }
}

#[test]
fn command_backs_off_only_while_no_other_board_is_served() {
    let frames_in_a_second = |is_other_served: bool| {
        let (mut cluster, leader) = started::<Ledger, 3, false>();
        let client = cluster.add(31, None);
        cluster.boot(client);
        assert_eq!(count(&mut cluster, client), Ok(1));

        // The only writer needs no new invitation, so the client sends its command at once.
        for voter in 0..3 {
            cluster.world.set_cut(client, voter, true);
        }
        cluster.spawn(client, async |handle| _ = handle.command((1, 0)).await);
        if is_other_served {
            // The header of a reply from the leader to board 32.
            repeat(&mut cluster.world, vec![0x21, 7, leader as u8 + 1, 32, 1, 1], 20);
        }
        cluster.world.run_for(3 * SECOND);

        cluster.world.channel.borrow_mut().recording = Some(Vec::new());
        cluster.world.run_for(SECOND);
        let frames = cluster.world.channel.borrow_mut().recording.take().expect("it was set");
        // The third byte of a frame is its sender.
        frames.iter().filter(|frame| frame[2] == 31).count()
    };

    let alone = frames_in_a_second(false);
    let among_others = frames_in_a_second(true);
    assert!(among_others > 2 * alone, "{among_others} frames among others, and {alone} alone");
}

#[test]
fn client_that_sleeps_by_powering_off_wears_no_flash() {
    let (mut cluster, _) = started::<Ledger, 3, false>();
    let client = cluster.add(31, None);

    for wake in 1..=50 {
        cluster.boot(client);
        assert_eq!(count(&mut cluster, client), Ok(wake));
    }

    assert!(cluster.boards[client].flash.0.borrow().erases.iter().all(|&erases| erases == 0));
}

#[test]
fn answers_to_a_recorded_hello_leave_airtime_for_entries() {
    let limit = DutyCycle { permille: 10, period: 60 * SECOND };
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |config| config.duty_cycle = limit);
    cluster.boot_all();
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    repeat(&mut cluster.world, request_frame(leader, &[31, 1, 0, 0]), 20);
    cluster.world.run_for(20 * SECOND);
    (1..=5).for_each(|number| assert_eq!(count(&mut cluster, leader), Ok(number)));
    assert_eq!(cluster.status(leader).expect("it runs").raft.term.get(), 1);
}

#[test]
fn invalid_command_uses_its_call_up() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    // The second packet stands for the first, as later firmware decodes it.
    for packet in [&[31, 1, 1, 0, 1, 0][..], &[31, 1, 1, 0, 1, 0, 1, 0]] {
        cluster.world.channel.borrow_mut().recording = Some(Vec::new());
        repeat(&mut cluster.world, request_frame(leader, packet), 100);
        cluster.world.run_for(SECOND);
        let frames = cluster.world.channel.borrow_mut().recording.take().expect("it was set");
        let (.., response) = frames
            .iter()
            .rev()
            .find_map(|frame| radio::receive(&mut radio::link(31, 1), frame))
            .expect("a response");
        let (_head, response): ([u64; 4], Response<u32>) =
            codec::decode_exact(&response).expect("it decodes");
        assert_eq!(response, Response::Failed(CommandError::Invalid));
    }
    assert_eq!(count(&mut cluster, leader), Ok(1));
}

#[test]
fn forged_headers_do_not_mute_a_client() {
    for pause_millis in [100, 12] {
        let (mut cluster, _) = started::<Ledger, 3, false>();
        let client = cluster.add(31, None);
        cluster.boot(client);
        // It announces the replies of 64 receivers.
        let mut header = vec![0x05];
        [7, 1, u64::MAX, 1, 1].into_iter().for_each(|number| radio::put_number(&mut header, number));
        repeat(&mut cluster.world, header, pause_millis);
        (1..=10).for_each(|number| assert_eq!(count(&mut cluster, client), Ok(number)));
    }
}

#[test]
fn only_replies_of_its_own_cluster_tell_a_client_that_the_leader_is_busy() {
    for (id, error) in [(7, CommandError::Busy), (8, CommandError::TimedOut)] {
        let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |_| {});
        let client = cluster.add(31, None);
        cluster.boot(client);
        repeat(&mut cluster.world, vec![0x21, id, 1, 32, 1, 1], 100);
        assert_eq!(count(&mut cluster, client), Err(error));
    }
}

#[test]
fn sleeping_relay_stays_awake_for_the_response() {
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |config| {
        config.sleep_interval = Some(SECOND / 5)
    });
    let client = cluster.add(31, None);
    cluster.boot_all();
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    cluster.world.set_cut(client, leader, true);
    cluster.world.set_cut(leader, client, true);
    cluster.world.run_for(5 * SECOND);
    // The first request has to meet a follower that listens.
    assert!((0..20).any(|_| count(&mut cluster, client).is_ok()));
    assert!((0..20).all(|_| count(&mut cluster, client).is_ok()));
}

#[test]
fn client_with_another_reply_type_is_not_told_of_a_timeout() {
    #[derive(
        Debug, Default, postcard::experimental::max_size::MaxSize, serde::Serialize, serde::Deserialize,
    )]
    struct Other;

    impl quorate::State for Other {
        type Command = (u16, u16);
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, _: &(u16, u16)) {}
    }

    let (mut cluster, _) = started::<Ledger, 3, false>();
    let radio = cluster.world.antenna(3);
    let outcome = Rc::new(Cell::new(None));
    let result = outcome.clone();
    cluster.world.spawn(3, async move {
        let client = quorate_embassy::Client::<Other>::new();
        let config = Config::new(7, 31).insecure();
        let run = client.run(&config, radio, Entropy::new(1), quorate_embassy::NoWatchdog, &[1, 2, 3]);
        select(run, async { result.set(Some(client.command((1, 0)).await)) }).await;
    });

    cluster.world.run_for(SECOND);
    assert_eq!(outcome.get(), Some(Err(CommandError::Unreadable)));
}
