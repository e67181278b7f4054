//! Claims about the addresses of peers.

use std::sync::mpsc;
use std::time::Duration;

use quorate_tokio::MemoryDisk;

use super::adder::{Event, Request};
use super::{ONE, TWO, bind, node};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn peer_whose_name_leads_elsewhere_is_reached_where_it_connects_from() {
    let ((first, first_address), (second, second_address)) = (bind(), bind());
    let port = second_address.rsplit(':').next().expect("an address has a port");
    let one = node(ONE, &[ONE, TWO]).peers([(TWO, format!("[::1]:{port}"))]).listener(first);
    let one = one.start(MemoryDisk::default().open()).expect("the node starts");
    let (sender, received) = mpsc::channel();
    let observer = move |event: Event<'_>| {
        if matches!(event, Event::PeerAdded(ONE)) {
            let _ = sender.send(());
        }
    };
    let two = node(TWO, &[ONE, TWO]).peers([(ONE, first_address)]).listener(second).observe(observer);
    let _two = two.start(MemoryDisk::default().open()).expect("the node starts");
    one.handle().request(Request::Add(1)).expect("the node runs");
    received.recv_timeout(TIMEOUT).expect("a message from the first node");
}
