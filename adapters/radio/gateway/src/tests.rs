//! A gateway against real members.
#![cfg(target_os = "linux")]

mod site;

use crate::connection::Connection;
use crate::{CommandError, Config, Error, Gateway, Port};
use postcard::experimental::max_size::MaxSize;
use quorate::{EntryMeta, Rng, State};
use quorate_radio::{Link, MessageKind, Phy};
use quorate_radio_sim::Entropy;
use site::{Site, Way, connect};
use std::sync::mpsc;
use std::time::Duration;

const GATEWAY: u64 = 100;
const WAYS: [Way; 2] = [Way::Serial, Way::Udp];

/// A sum in so many copies that a read takes several chunks.
#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
struct Sums([[u8; 32]; 4]);

impl State for Sums {
    const VERSION: u8 = 2;
    type Command = u8;
    type Reply = u8;

    fn apply(&mut self, _: EntryMeta, &addend: &u8) -> u8 {
        let sum = self.0[0][0] + addend;
        self.0 = [[sum; 32]; 4];
        sum
    }
}

fn config(id: u64) -> Config {
    Config::new(7_000, id).with_keys([7; 32], None)
}

type Change = fn(&mut Site);

/// Returns a gateway, and a function that changes its site at the start of the next call.
fn controlled(way: Way) -> (Gateway<'static, site::State>, impl Fn(Change)) {
    let (sender, changes) = mpsc::channel::<Change>();
    let gateway = connect(way, config(GATEWAY), move |site| {
        for change in changes.try_iter() {
            change(site);
        }
    });
    (gateway, move |change| sender.send(change).expect("the site runs"))
}

fn is_reply(frame: &[u8]) -> bool {
    let config = config(GATEWAY).link(1, Phy::UDP, &mut Entropy::new(1));
    let mut link = Link::<1, 512, 256>::new(config, 1).expect("valid settings");
    link.receive(Default::default(), &mut frame.to_vec()).is_some_and(|got| got.kind == MessageKind::Reply)
}

#[test]
fn gateway_commands_reads_and_sees_the_members() -> Result<(), Error> {
    for way in WAYS {
        let mut gateway = connect(way, config(GATEWAY), |_| {});
        assert_eq!(gateway.command_state(2)?, 2);
        assert_eq!(gateway.command_state(3)?, 5);
        assert_eq!(gateway.read()?.state.0, [[5; 32]; 4]);
        gateway.finish_upgrade()?;

        let members = gateway.members()?;
        assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(members.iter().filter(|member| member.is_leader).count(), 1);
    }
    Ok(())
}

#[test]
fn latency_of_the_line_causes_no_retries() -> Result<(), Error> {
    let mut gateway = connect(Way::Serial, config(GATEWAY), |_| {});
    for _ in 0..10 {
        gateway.command_state(1)?;
    }
    assert_eq!(gateway.counters().link.frames_sent, 11, "one hello, and ten commands");
    Ok(())
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn wrong_key_and_wrong_cluster_are_told_apart() {
    for way in WAYS {
        let error = |config| connect(way, config, |_| {}).command_state(1).expect_err("nobody answers");
        assert!(matches!(error(config(GATEWAY).with_keys([8; 32], None)), Error::WrongKey));
        assert!(matches!(error(Config::new(7_000, GATEWAY).insecure()), Error::WrongKey));
        assert!(matches!(error(Config::new(8, GATEWAY).insecure()), Error::WrongCluster { heard: 7_000 }));
    }
}

#[test]
fn minority_and_silence_are_told_apart() {
    let (mut gateway, change) = controlled(Way::Serial);
    change(|site| site.members.truncate(1));
    assert!(matches!(gateway.read(), Err(Error::Request(CommandError::TimedOut))));

    let mut gateway = connect(Way::Serial, config(GATEWAY), |site| site.members.clear());
    assert!(matches!(gateway.read(), Err(Error::Silent)));
}

#[test]
fn noise_is_counted_and_dropped() -> Result<(), Error> {
    for way in WAYS {
        let mut rng = Rng::new(1);
        let mut gateway = connect(way, config(GATEWAY), move |site| {
            let noise: Vec<_> = (0..rng.below(300)).map(|_| rng.next() as u8).collect();
            let sent = match site.connection.as_ref().expect("it is plugged in") {
                Connection::Serial(serial, _) => serial.write_all(&noise),
                Connection::Udp(udp) => udp.send(&noise),
            };
            sent.expect("the buffer has space");
        });

        assert_eq!(gateway.command_state(1)?, 1);
        assert!(gateway.counters().noise > 0);
    }
    Ok(())
}

#[test]
fn stale_replies_do_not_answer_later_calls() -> Result<(), Error> {
    let mut gateway = connect(Way::Serial, config(GATEWAY), |site| {
        for frame in site.passed.iter().take(5) {
            site.connection.as_ref().expect("it is plugged in").send(frame).expect("the buffer has space");
        }
    });

    for sum in 1..=3 {
        assert_eq!(gateway.command_state(1)?, sum);
        assert_eq!(gateway.read()?.state.0[0][0], sum);
    }
    assert!(gateway.counters().stale > 0);
    Ok(())
}

#[test]
fn unplugged_bridge_is_an_error_until_it_returns() -> Result<(), Error> {
    let (mut gateway, change) = controlled(Way::Serial);
    change(Site::unplug);
    assert!(matches!(gateway.command_state(1), Err(Error::Disconnected { .. })));
    assert!(gateway.counters().link.frames_sent < 50, "attempts to open the port are paced");

    change(|site| drop(site.plug_in()));
    assert_eq!(gateway.command_state(2)?, 2);
    assert_eq!(gateway.counters().reconnects, 1);
    Ok(())
}

#[test]
fn command_takes_effect_once_across_a_reconnect() -> Result<(), Error> {
    let mut steps_since_applied = 0;
    let mut gateway = connect(Way::Serial, config(GATEWAY), move |site| {
        if site.members.iter().any(|member| member.machine().application().state.0[0][0] > 0) {
            steps_since_applied += 1;
        }
        match steps_since_applied {
            1 => site.unplug(),
            100 => drop(site.plug_in()),
            _ => {}
        }
    });

    assert_eq!(gateway.command_state(1)?, 1);
    assert_eq!(gateway.counters().reconnects, 1);
    assert_eq!(gateway.read()?.state.0[0][0], 1);
    Ok(())
}

#[test]
fn command_is_not_sent_after_a_suspension() -> Result<(), Error> {
    // The host sleeps just when the invitation has arrived.
    let mut gateway = connect(Way::Serial, config(GATEWAY), |site| {
        if site.suspended.is_zero() && site.passed.iter().any(|frame| is_reply(frame)) {
            site.suspended = Duration::from_secs(3 * 3_600);
        }
    });

    assert!(matches!(gateway.command_state(1), Err(Error::Request(CommandError::TimedOut))));
    assert_eq!(gateway.read()?.state.0[0][0], 0);
    Ok(())
}

#[test]
fn second_gateway_on_a_serial_port_is_refused() {
    let (master, _) = serial2::SerialPort::pair().expect("a pseudo-terminal");
    let device = rustix::pty::ptsname(&master, Vec::new()).expect("a name").into_string().expect("text");
    let open = || Gateway::<Sums>::open(config(GATEWAY), Port::serial(&device), &[1, 2, 3]);

    let _first = open().expect("the port is free");
    assert!(open().is_err_and(|error| error.to_string().contains("another program uses it")));
}
