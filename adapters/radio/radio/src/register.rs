//! A board that replicates one register with Paxos, without a leader or a log.
//!
//! The admission detects flash that was erased, or restored from a copy of an earlier boot. A copy that was
//! taken during the last boot is detected by the board's promised ballot, which never decreases. Each message
//! starts with the sender's current promise. Each claim ends with the promise that the sender has restored
//! from its flash.

use crate::claims::{Admission, Greeting};
use crate::config::{MESSAGE_BYTES, micros, node_ids};
use crate::frame::FrameHeader;
use crate::link::DropReason;
use crate::{
    BoardLink, Config, CryptoRng, Error, Flash, MAX_COMMAND_BYTES, MachineOutput, MessageKind, Phy, Receiver,
    Sizes, StoredMachine,
};
use core::ops::Range;
use embedded_storage::nor_flash::NorFlash;
use postcard::experimental::max_size::MaxSize;
use quorate::cluster::Finding;
use quorate::codec::{self, Malformed};
use quorate::fixed_space;
use quorate::paxos::Change;
use quorate::paxos::register::{self, Outcome, Registers, Request};
use quorate::paxos::synod::{Acceptor, Ballot};
use quorate::space::Compact;
use quorate::{DurableMachine, Input, Instant, Machine as _, NodeId, Rng, StoreOwner, Unrestored};

const MAX_NODES: usize = 7;
/// The length of the longest record, which has a value, a ballot for each board, two further ballots, its
/// owner, and three short numbers.
const RECORD_BYTES: usize =
    MAX_COMMAND_BYTES + (MAX_NODES + 2) * u64::POSTCARD_MAX_SIZE + StoreOwner::MAX_BYTES + 3;
/// A buffer size that always suffices for [`Flash::read_log`].
const BUFFER_BYTES: usize = 2 * RECORD_BYTES + 72;
/// How often the interval between claims doubles while some board does not admit this one.
const MAX_CLAIM_DOUBLINGS: usize = 10;

type Machine<C, const NODES: usize> = Registers<
    C,
    fixed_space! { nodes: NODES, log_entries: 2, chunk_bytes: 1, requests: 1, profile: Compact },
    1,
>;

/// The large parts of a [`RegisterMember`]. Keep it in a variable that is never moved.
pub struct RegisterMemory<C: Change, const NODES: usize> {
    seed: u64,
    admission: Admission<NODES>,
    link: BoardLink,
    machine: Unrestored<Machine<C, NODES>>,
    buffer: [u8; BUFFER_BYTES],
    claim_interval_micros: u64,
}

impl<C: Change<Value: MaxSize>, const NODES: usize> RegisterMemory<C, NODES> {
    /// The sizes of a register. It does not compile for a value that is too long.
    pub const SIZES: Sizes = {
        assert!(
            C::Value::POSTCARD_MAX_SIZE <= MAX_COMMAND_BYTES,
            "a register has at most 128 bytes, of which a lock takes 36"
        );
        assert!(NODES >= 1 && NODES <= MAX_NODES, "a register has 1 to 7 boards");
        assert!(
            RECORD_BYTES - StoreOwner::MAX_BYTES + u64::POSTCARD_MAX_SIZE <= MESSAGE_BYTES,
            "a message has one number in place of the owner of a record"
        );
        Sizes { record_bytes: RECORD_BYTES, snapshot_bytes: 0, buffer_bytes: BUFFER_BYTES }
    };

    /// The length of the reply slot for an answer with the value. A link reassembles only two messages at a
    /// time, so the slot also covers all fragments of the answer, and the backoffs between them.
    const ANSWER_BYTES: usize = {
        let bytes = 40 + 4 * NODES + C::Value::POSTCARD_MAX_SIZE;
        if NODES > 3 && bytes > 100 { 2 * bytes } else { bytes }
    };

    /// The memory of one of the `boards`, which has not started. `rng` is the chip's hardware generator:
    /// nonces and challenges rest on it.
    #[must_use]
    #[inline(never)] // So that the value is constructed in place.
    pub fn new(
        config: &Config,
        phy: Phy,
        rng: &mut impl CryptoRng,
        boards: &[u64; NODES],
        now: Instant,
    ) -> Self {
        let mut link = config.link(0, phy, rng);
        let seed = rng.next_u64();
        // The jitter separates boards that were switched on together.
        let claim_interval_micros = 2 * config.timing(&mut link, NODES).heartbeat + seed % 4_096;
        // The claim interval above assumes short replies. All other times allow for replies that carry the
        // value.
        link.reply_bytes = Self::ANSWER_BYTES;
        let timing = config.timing(&mut link, NODES);

        let mut nodes = node_ids::<NODES>(boards);
        // A board asks itself first, so its requests carry the promise that it has made.
        if let Some(own_position) = nodes.iter().position(|&id| id == config.id) {
            nodes.swap(0, own_position);
        }
        let settings = register::Config {
            id: config.id,
            nodes,
            retry_interval: micros(timing.heartbeat / 2),
            request_timeout: micros(timing.request_timeout),
        };

        Self {
            seed,
            admission: Admission::default(),
            link: BoardLink::unchecked(link),
            machine: Unrestored::new(&settings, now),
            buffer: [0; BUFFER_BYTES],
            claim_interval_micros,
        }
    }

    /// Opens the store in a `region` of flash, which is a range of offsets in bytes, and restores the
    /// register from it. `config` and `boards` are those of [`new`](Self::new).
    ///
    /// # Errors
    /// The settings are invalid, or the store cannot be opened or restored.
    ///
    /// # Panics
    /// On the second call.
    #[inline(never)] // So that its stack is free again afterwards.
    pub fn start<F: NorFlash>(
        &mut self,
        config: &Config,
        boards: &[u64; NODES],
        flash: F,
        region: Range<u32>,
    ) -> Result<RegisterMember<'_, C, F, NODES>, Error<F::Error>> {
        config.check(boards)?;

        let mut flash =
            Flash::open(flash, Self::SIZES.flash_options::<F>(config.cluster, config.id, region))?;
        let mut rng = Rng::new(self.seed ^ u64::from(flash.incarnation()));
        self.link.begin(flash.incarnation(), rng.next())?;
        self.admission.restore(&mut flash, &mut self.buffer, rng.next() as u32)?;
        let stored = StoredMachine::restore(&mut self.machine, [flash], &mut self.buffer, rng.next())?;
        self.admission.meet_founders(config.id, boards);

        Ok(RegisterMember {
            admission: &mut self.admission,
            link: &mut self.link,
            restored: promised(stored.machine),
            promises: [Ballot::ZERO; NODES],
            claims_at: None,
            last_claim_index: 0,
            repeated_claims: 0,
            claim_interval_micros: self.claim_interval_micros,
            waiting: None,
            response: None,
            malformed: 0,
            stored,
        })
    }
}

/// One of `NODES` boards that keep a register with the changes `C`. [`RegisterMemory::start`] returns one.
///
/// Run it like a [`Member`](crate::Member), except that one call of [`poll`](Self::poll) performs all steps
/// that are due.
pub struct RegisterMember<'m, C: Change, F, const NODES: usize> {
    admission: &'m mut Admission<NODES>,
    link: &'m mut BoardLink,
    /// The promise that this board has restored from its flash.
    restored: Ballot,
    /// The highest promise that each board has reported, in the order of the machine's nodes.
    promises: [Ballot; NODES],
    /// The time of the next claim, while some board has not admitted this one.
    claims_at: Option<Instant>,
    /// The index of the board that was last considered for a claim.
    last_claim_index: usize,
    /// The number of claims since all boards last admitted this one, until the interval stops growing.
    repeated_claims: usize,
    claim_interval_micros: u64,
    /// The latest request, until the machine accepts it.
    waiting: Option<Request<C>>,
    response: Option<Outcome<C::Value>>,
    malformed: u32,
    stored: StoredMachine<'m, Machine<C, NODES>, F>,
}

impl<C: Change, F: NorFlash, const NODES: usize> RegisterMember<'_, C, F, NODES> {
    /// Changes the register, or reads it. A request that is still running ends first, and gets no response.
    pub fn request(&mut self, change: Option<C>) {
        self.waiting = Some(match change {
            Some(change) => Request::Change { register: 0, change },
            None => Request::Get { register: 0 },
        });
        self.response = None;
    }

    /// Handles a received frame.
    #[inline(never)]
    pub fn receive(&mut self, now: Instant, frame: &mut [u8]) {
        let Some((header, payload)) = self.link.open(frame) else { return };
        match self.on_frame(now, &header, payload) {
            Ok(()) => {}
            Err(Refusal::Dropped(why)) => self.link.count_drop(why),
            Err(Refusal::Malformed) => self.malformed = self.malformed.saturating_add(1),
        }
    }

    /// Performs all steps that are due. Every promise is therefore durable before a frame can report it.
    ///
    /// # Errors
    /// The board has stopped. Drop it.
    #[inline(never)]
    pub fn poll(&mut self, now: Instant) -> Result<(), Error<F::Error>> {
        self.admission.save(&mut self.stored.stores[0], self.stored.buffer)?;

        let mut is_busy = true;
        while is_busy {
            is_busy = self.poll_machine(now)?;
        }

        if self.claims_at.is_none_or(|at| at <= now) {
            self.repeat_claim(now);
        }
        let has_request = self.stored.machine.deadline().is_some();
        // A request does not wait for the backoff of the claims.
        if has_request && self.claims_at.is_some() {
            self.claim_within(now, 1);
        }
        self.admission.send_claims(now, self.link, self.restored);
        Ok(())
    }

    /// Takes the outcome of the last request, if the request has completed.
    pub const fn take_response(&mut self) -> Option<Outcome<C::Value>> {
        self.response.take()
    }

    /// When to poll next. The receiver stays on, since any board may ask at any time.
    pub fn receiver(&self) -> Receiver {
        let deadlines = [self.stored.machine.deadline(), self.link.deadline(), self.claims_at];
        Receiver { is_on: true, until: deadlines.iter().flatten().min().copied() }
    }

    /// The link, whose frames the caller sends.
    pub const fn link(&mut self) -> &mut BoardLink {
        self.link
    }

    /// The number of messages that were dropped because they do not decode, such as those of other firmware.
    pub const fn malformed_messages(&self) -> u32 {
        self.malformed
    }

    /// Handles a frame from another board of the register. A claim goes to the admission, and a Paxos message
    /// to the machine. Tracks the highest promise that each board has reported.
    fn on_frame(&mut self, now: Instant, header: &FrameHeader, payload: &[u8]) -> Result<(), Refusal> {
        let board_index = self.stored.machine.config().nodes.iter().position(|&id| id == header.from);
        // Requests and replies of clients bypass the admission, so they could be replays.
        let is_for_register = matches!(header.kind, MessageKind::Peer | MessageKind::Claim);
        let board_index = if is_for_register { board_index } else { None };
        let highest_promise = board_index
            .and_then(|board_index| self.promises.get_mut(board_index))
            .ok_or(DropReason::NotAdmitted)?;
        let sender = self.admission.on_frame(header)?;
        let Some(mut message) = self.link.deliver(now, header, payload, sender) else { return Ok(()) };

        if header.kind == MessageKind::Claim {
            let (greeting, restored_promise): (Greeting, Ballot) = codec::decode_exact(message)?;
            let finding = self.admission.on_greeting(header, &greeting)?;
            let has_booted = finding == Finding::Recorded;
            // A board whose restored promise is lower than a promise that it has reported runs on an old copy
            // of its flash. It could accept a ballot that it has promised to refuse.
            if has_booted && restored_promise < *highest_promise {
                self.admission.reject(header.from);
            }
        } else {
            let promised = codec::decode(&mut message)?;
            let message = Machine::<C, NODES>::decode_message(message)?;
            *highest_promise = Ballot::max(*highest_promise, promised);
            self.stored.machine.handle(now, Input::Message { from: header.from, message });
        }
        Ok(())
    }

    /// Schedules a claim for the next board that has not admitted this one. Claims are sent one at a time,
    /// and not together with a request. A board that is still sending further frames would miss the answers.
    ///
    /// The claims back off exponentially, because the other board may be dead. A board that boots sends its
    /// own claims.
    fn repeat_claim(&mut self, now: Instant) {
        self.claims_at = None;
        for _ in 1..NODES {
            // Index 0 is this board.
            self.last_claim_index =
                if self.last_claim_index + 1 < NODES { self.last_claim_index + 1 } else { 1 };
            let Some(&peer) = self.stored.machine.config().nodes.get(self.last_claim_index) else { continue };

            let is_settled = self.admission.may_send(peer);
            if !is_settled {
                let doublings = self.repeated_claims / (2 * NODES);
                if doublings < MAX_CLAIM_DOUBLINGS {
                    self.repeated_claims += 1;
                }
                self.claim_within(now, 1 << doublings);
                return;
            }
        }
        self.repeated_claims = 0;
    }

    /// Schedules the next claim after at most this number of claim intervals.
    fn claim_within(&mut self, now: Instant, intervals: u32) {
        let at = Instant::from_micros(now.as_micros() + self.claim_interval_micros * u64::from(intervals));
        if self.claims_at.is_none_or(|scheduled| at < scheduled) {
            self.claims_at = Some(at);
        }
    }

    /// Carries out the next output of the machine. Returns whether there was one.
    fn poll_machine(&mut self, now: Instant) -> Result<bool, Error<F::Error>> {
        if let Some(request) = self.waiting.take() {
            let accepted = self.stored.machine.request(now, request);
            self.waiting = accepted.err().map(|refusal| refusal.request);
        }

        let mut outgoing: Option<(NodeId, _)> = None;
        let is_busy = self.stored.poll(now, |output| match output {
            MachineOutput::Send { to, message } => outgoing = Some((to, message)),
            MachineOutput::Event(event) => {
                // The outcome of an earlier request does not answer a later one.
                if self.waiting.is_none() {
                    self.response = Some(event.outcome);
                }
            }
        })?;

        if let Some((to, message)) = &outgoing
            && self.admission.is_settled(*to)
        {
            self.link.enqueue(now, *to, MessageKind::Peer, |buffer| {
                codec::encode(&promised(self.stored.machine), buffer)?;
                Machine::<C, NODES>::encode_message(message, buffer)
            });
        }
        Ok(is_busy)
    }
}

fn promised<C: Change, const NODES: usize>(machine: &Machine<C, NODES>) -> Ballot {
    machine.acceptor(0).map_or(Ballot::ZERO, Acceptor::promised)
}

/// The reason why a frame has no effect.
enum Refusal {
    Dropped(DropReason),
    Malformed,
}

impl From<DropReason> for Refusal {
    fn from(why: DropReason) -> Self {
        Self::Dropped(why)
    }
}

impl From<Malformed> for Refusal {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}
