//! Fuzzes a client and its reader, which are all that a gateway has, with arbitrary replies.

use super::node::Locks;
use super::{CLUSTER, MAX_STEPS, link, next_frame};
use crate::driver::encoded;
use crate::tape::Tape;
use quorate::codec::{Sink, encode};
use quorate::{Instant, NodeId, Position, SnapshotId};
use quorate_radio::{Client, Config, MessageKind, Phy, Reader, Subject};
use quorate_radio_sim::Entropy;

const CLIENT: NodeId = NodeId::new(9);

pub fn run(mut tape: Tape<'_>) {
    let config = Config::new(CLUSTER.get(), CLIENT.get()).insecure();
    let client = Client::<Locks>::new(&config, Phy::IEEE_802_15_4, &mut Entropy::new(1), &[1]);
    let mut client = client.expect("sound settings");
    let mut member = link(1, 1, false);
    let mut now = 0;

    let subject = tape.choose(&[Subject::State, Subject::Members]);
    let mut buffer = [0; 256];
    let mut reader = Reader::new(subject, &mut buffer);

    for _ in 0..MAX_STEPS {
        let Some(request) = reader.request().filter(|_| !tape.is_empty()) else { break };
        client.request(Instant::from_micros(now), request);

        // A reply begins with the head of its request.
        let mut reply = next_request(&mut client, &mut member, &mut now).unwrap_or_default();
        reply.truncate(tape.byte().into());
        put_response(&mut tape, &mut reply);
        member.enqueue(Instant::from_micros(now), CLIENT, MessageKind::Reply, |sink| sink.put(&reply));
        while let Some(mut frame) = next_frame(&mut member, &mut now) {
            client.receive(Instant::from_micros(now), &mut frame);
        }

        if let Some(response) = client.take_response() {
            let _ = reader.on_response(response);
        }
    }

    if subject == Subject::State {
        let _ = reader.into_state::<Locks>();
    } else {
        let _ = reader.into_members();
    }
}

fn next_request(
    client: &mut Client<'_, Locks>,
    member: &mut super::TestLink,
    now: &mut u64,
) -> Option<Vec<u8>> {
    *now = client.receiver().until?.as_micros().max(*now);
    client.poll(Instant::from_micros(*now));

    *now = client.link().deadline()?.as_micros().max(*now);
    let now = Instant::from_micros(*now);
    let transmission = client.link().transmit(now, 127)?;
    let mut frame = transmission.frame().to_vec();
    transmission.sent(now);
    Some(member.receive(now, &mut frame)?.message.to_vec())
}

/// Appends arbitrary bytes, or a tag and a chunk with a valid digest.
fn put_response(tape: &mut Tape<'_>, reply: &mut Vec<u8>) {
    if tape.flag() {
        return reply.extend(tape.length_prefixed_bytes());
    }

    reply.push(tape.below(16) as u8);
    let whole = tape.length_prefixed_bytes();
    let digest = SnapshotId::of(Position::ORIGIN, whole).digest;
    let mut chunk = encoded(|sink| encode(&(whole.len(), digest), sink));
    chunk.extend(whole);
    encode(&chunk, reply).expect("a vector is never full");
}
