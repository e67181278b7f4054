//! The task of a bridge, between a simulated radio and a slow line.

use embassy_time::Timer;
use quorate::NodeId;
use quorate::codec::Sink;
use quorate_embassy::{Phy, Radio};
use quorate_radio::{Bridge, MessageKind, line};
use quorate_radio_sim::{Conditions, World};
use quorate_support::radio::{instant, link, transmit_all};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

const GATEWAY: u64 = 100;

/// One direction of a line. A write takes 20 ms.
#[derive(Clone, Default)]
struct Line(Rc<RefCell<VecDeque<u8>>>);

impl embedded_io_async::ErrorType for Line {
    type Error = std::convert::Infallible;
}

impl embedded_io_async::Read for Line {
    async fn read(&mut self, into: &mut [u8]) -> Result<usize, Self::Error> {
        let Some(byte) = self.0.borrow_mut().pop_front() else { return std::future::pending().await };
        into[0] = byte;
        Ok(1)
    }
}

impl embedded_io_async::Write for Line {
    async fn write(&mut self, bytes: &[u8]) -> Result<usize, Self::Error> {
        Timer::after_millis(20).await;
        self.0.borrow_mut().extend(bytes);
        Ok(bytes.len())
    }

    async fn flush(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }
}

fn frame(from: u64, receivers: &[u64], kind: MessageKind) -> Vec<u8> {
    let mut link = link(from, 1);
    for &to in receivers {
        link.enqueue(instant(0), NodeId::new(to), kind, |buffer| buffer.put(b"message"));
    }
    transmit_all(&mut link, 127).0.remove(0)
}

fn request() -> Vec<u8> {
    frame(GATEWAY, &[1], MessageKind::Request)
}

fn heartbeat() -> Vec<u8> {
    frame(1, &[2, 3], MessageKind::Heartbeat)
}

fn reply(to: u64) -> Vec<u8> {
    frame(1, &[to], MessageKind::Reply)
}

#[test]
fn slow_line_gets_all_replies_and_one_sample() {
    let encode = |frame: Vec<u8>| line::encode(&frame).expect("it fits").to_vec();
    let mut world = World::new(Conditions::default(), 1);
    let reader = Line::default();
    reader.0.borrow_mut().extend(encode(b"noise".to_vec()));
    reader.0.borrow_mut().extend(encode(request()));

    let writer = Line::default();
    let watchdog = world.watchdog(0, Duration::from_secs(2));
    let bridge = quorate_embassy::bridge(world.antenna(0), world.entropy(), watchdog, reader, writer.clone());
    world.spawn(0, async {
        bridge.await;
    });

    let mut leader = world.antenna(1);
    world.spawn(1, async move {
        let mut buffer = [0; 127];
        let len = leader.receive(&mut buffer).await.expect("the radio works");
        assert_eq!(buffer[..len], request());

        for frame in [heartbeat(), reply(GATEWAY), reply(31)].iter().cycle().take(12) {
            Timer::after_millis(1).await;
            leader.send(frame).await.expect("the channel is free");
        }
    });
    world.run_for(Duration::from_secs(10));

    assert_eq!(writer.0.take(), [encode(heartbeat()), encode(reply(GATEWAY)).repeat(4)].concat());
    assert!(!world.is_watchdog_due(0));
}

#[test]
fn busy_channel_is_tried_five_times() {
    let mut bridge = Bridge::new(Phy::IEEE_802_15_4, 1);
    bridge.on_line_frame(instant(0), &request());
    for _ in 0..5 {
        let now = bridge.deadline().expect("the frame waits");
        assert_eq!(bridge.transmit(now), Some(&request()[..]));
        bridge.not_sent(now);
    }
    assert_eq!(bridge.deadline(), None);
}

#[test]
fn request_waits_for_the_reply_slots_of_members() {
    let mut bridge = Bridge::new(Phy::IEEE_802_15_4, 1);
    assert!(!bridge.on_radio_frame(instant(0), &heartbeat()), "an idle gateway gets no samples");

    bridge.on_line_frame(instant(0), &request());
    let three_slots = 3 * Phy::IEEE_802_15_4.airtime(39);
    assert!(bridge.deadline() > Some(instant(0).after(three_slots)));
}
