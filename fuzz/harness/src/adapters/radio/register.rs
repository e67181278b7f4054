//! Fuzzes a board with a register. Its peers exchange claims with it, and send arbitrary messages.

use super::node::{MEMBER, Peer, transmit};
use super::{CLUSTER, MAX_STEPS, next_frame};
use crate::alter::alter;
use crate::driver::encoded;
use crate::tape::Tape;
use quorate::Instant;
use quorate::codec::{Sink, encode};
use quorate::paxos::Update;
use quorate::paxos::synod::Ballot;
use quorate_radio::{Config, MessageKind, Phy, RegisterMemory};
use quorate_radio_sim::{Entropy, Nor};

const BOARDS: [u64; 3] = [1, 2, 3];

pub fn run(mut tape: Tape<'_>) {
    let config = Config::new(CLUSTER.get(), MEMBER.get()).insecure();
    let rng = &mut Entropy::new(1);
    let mut memory =
        RegisterMemory::<Update<u8>, 3>::new(&config, Phy::IEEE_802_15_4, rng, &BOARDS, Instant::default());
    let mut member =
        memory.start(&config, &BOARDS, Nor::<4, 1024>::new(8, 1), 0..8 * 1024).expect("sound settings");
    member.request(None);

    let mut peers = Peer::pair();
    let mut now = 0;
    for step in 0..MAX_STEPS {
        // The first steps admit the peers.
        let is_admitted = step >= 8;
        if is_admitted && tape.is_empty() {
            return;
        }

        let peer = &mut peers[step % 2];
        let mut kind = MessageKind::Claim;
        let mut message = encoded(|sink| encode(&(peer.greeting(), Ballot::ZERO), sink));
        if is_admitted {
            kind = tape.choose(&[MessageKind::Peer, MessageKind::Claim]);
            alter(&mut tape, &mut message);
        }

        peer.link.enqueue(Instant::from_micros(now), MEMBER, kind, |sink| sink.put(&message));
        while let Some(mut frame) = next_frame(&mut peer.link, &mut now) {
            member.receive(Instant::from_micros(now), &mut frame);
        }

        // A faulty peer can claim that the board has lost data.
        let Ok(()) = member.poll(Instant::from_micros(now)) else { return assert!(is_admitted) };
        transmit(member.link(), &mut peers, &mut now);
    }
}
