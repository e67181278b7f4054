//! Fuzzes a member with its flash. Its peers exchange claims with it, and send valid and invalid messages.

use super::{CLUSTER, link, next_frame, put_forged};
use crate::frame::LockNode;
use crate::harness::FuzzMachine;
use crate::tape::Tape;
use quorate::cluster::{Claim, Lineage};
use quorate::codec::{self, Sink};
use quorate::lock_service::LockTable;
use quorate::{DurableMachine, Instant, NodeId, StoredState};
use quorate_radio::{BoardLink, Config, Error, FlashError, Member, Membership, Memory, MessageKind, Phy};
use quorate_radio_sim::{Entropy, Nor, NorError};

const MAX_STEPS: usize = 200;
pub const MEMBER: NodeId = NodeId::new(2);
const FOUNDERS: Membership<'static> = Membership::Founder(&[1, 2, 3]);

pub type Locks = LockTable<quorate::space::Fixed, 4, 4, 4>;
type Chip = Nor<4, 1024>;
type TestMember<'m, 'f> = Member<'m, Locks, &'f mut Chip, 4, true>;

pub struct Peer {
    pub link: super::TestLink,
    lineage: Lineage<1>,
    theirs: Option<Claim>,
    /// The last challenge of the member.
    challenge: u32,
}

impl Peer {
    /// The two peers of the member.
    pub fn pair() -> [Self; 2] {
        [1, 3].map(|id| {
            let mut lineage = Lineage::default();
            lineage.begin(id as u32);
            lineage.confirm([]);
            Self { link: link(id, 1, false), lineage, theirs: None, challenge: 0 }
        })
    }

    /// The start of a message with a claim.
    pub fn greeting(&mut self) -> (Claim, bool, u32, u32) {
        (self.lineage.claim(MEMBER, self.theirs.as_ref()), true, 0, self.challenge)
    }
}

pub fn run(tape: Tape<'_>) {
    boot(&mut Chip::new(32, 1), tape).expect("sound settings");
}

/// Runs the member, alters its flash, and runs it again. The second boot may fail.
pub fn run_with_altered_flash(mut tape: Tape<'_>) {
    let mut chip = Chip::new(32, 1);
    let mut change = Tape::new(tape.bytes(12));
    boot(&mut chip, tape).expect("sound settings");

    super::flash::alter(&mut change, &mut chip.cells);
    let _ = boot(&mut chip, tape);
}

/// Starts the member, and runs it until the input ends.
fn boot(chip: &mut Chip, tape: Tape<'_>) -> Result<(), Error<NorError>> {
    let config = Config::new(CLUSTER.get(), MEMBER.get()).insecure();
    let mut memory = Memory::<Locks, 4, true, 4096>::new(
        &config,
        Phy::IEEE_802_15_4,
        &mut Entropy::new(1),
        FOUNDERS,
        Instant::default(),
    );
    exchange_messages(memory.start(&config, FOUNDERS, chip, 0..32 * 1024)?, tape);
    Ok(())
}

fn exchange_messages(mut member: TestMember<'_, '_>, mut tape: Tape<'_>) {
    let mut peers = Peer::pair();
    let mut now = 0;
    let nothing = StoredState { records: std::iter::empty(), snapshots: &[] };
    let model =
        LockNode::restore(&LockNode::settings(), 1, Instant::default(), nothing).expect("sound settings");
    for step in 0..MAX_STEPS {
        // The first steps admit the peers.
        let what = if step < 8 {
            (step as u8) << 7 | 7
        } else if tape.is_empty() {
            return;
        } else {
            tape.byte()
        };
        let (peer, mut message) = (&mut peers[usize::from(what >> 7)], Vec::new());
        let kind = match what % 8 {
            0..=3 => {
                // The active version.
                message.push(1);
                model.put_peer_message(&mut tape, &mut message);
                Some(if what % 8 == 0 { MessageKind::Beacon } else { MessageKind::Peer })
            }
            4 => {
                put_forged(&mut tape, &mut message);
                member.receive(Instant::from_micros(now), &mut message);
                None
            }
            5 => {
                message.extend(tape.length_prefixed_bytes());
                Some(
                    [MessageKind::Request, MessageKind::Reply, MessageKind::Claim, MessageKind::Contact]
                        [tape.below(4)],
                )
            }
            6 => {
                now += 10_000 * u64::from(tape.byte());
                None
            }
            _ => {
                codec::encode(&(peer.greeting(), 1_u8), &mut message).expect("a vector is never full");
                Some(MessageKind::Claim)
            }
        };
        if let Some(kind) = kind {
            peer.link.enqueue(Instant::from_micros(now), MEMBER, kind, |sink| sink.put(&message));
        }
        while let Some(mut frame) = next_frame(&mut peer.link, &mut now) {
            member.receive(Instant::from_micros(now), &mut frame);
        }
        match poll(&mut member, &mut peers, &mut now) {
            Ok(()) => {}
            // A faulty peer can claim a loss, or send a snapshot that is unreadable, too large or in tiny
            // chunks.
            Err(Error::DataLost | Error::Outdated | Error::InvalidRecords | Error::InvalidConfig(_)) => {
                return;
            }
            Err(Error::Removed) => return,
            Err(Error::Flash(FlashError::TooLong { .. } | FlashError::Full)) => return,
            Err(error) => panic!("{error}"),
        }
    }
}

/// Runs the member until it has sent everything.
fn poll(member: &mut TestMember<'_, '_>, peers: &mut [Peer], now: &mut u64) -> Result<(), Error<NorError>> {
    while member.poll(Instant::from_micros(*now))? {}
    transmit(member.link(), peers, now);
    let _ = member.receiver(Instant::from_micros(*now));
    Ok(())
}

/// Sends all frames of a board. The peers take in its claims.
pub fn transmit(link: &mut BoardLink, peers: &mut [Peer], now: &mut u64) {
    while let Some(due) = link.deadline() {
        *now = due.as_micros().max(*now);
        let Some(transmission) = link.transmit(Instant::from_micros(*now), 127) else { continue };
        for peer in &mut *peers {
            let mut frame = transmission.frame().to_vec();
            let received =
                peer.link.receive(due, &mut frame).filter(|received| received.kind == MessageKind::Claim);
            if let Some(Ok((claim, _, challenge))) =
                received.map(|mut received| codec::decode::<(Claim, bool, u32)>(&mut received.message))
            {
                let _ = peer.lineage.on_claim(MEMBER, &claim);
                (peer.theirs, peer.challenge) = (Some(claim), challenge);
            }
        }
        transmission.sent(Instant::from_micros(*now));
    }
}
