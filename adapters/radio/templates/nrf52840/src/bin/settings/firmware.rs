//! Three boards change their settings together or not at all, by two-phase commit. Any of them can propose a
//! change.
//!
//! This file needs no allocator and names no chip. `cargo run -p quorate-radio-sim --example settings` runs
//! it on simulated boards.

use core::convert::Infallible;
use core::future::pending;
use core::time::Duration;
use embassy_futures::select::{Either, select};
use embassy_time::Timer;
use quorate::codec::BufferFull;
use quorate::fixed_space;
use quorate::two_phase::coordinator::{self, AbortReason, Outcome};
use quorate::two_phase::{self, ByRole, Transaction, participant};
use quorate::{DurableMachine, Input, Instant, Machine, NodeId, TxId, Unrestored};
use quorate_embassy::{CryptoRng, NorFlash, Radio, Watchdog};
use quorate_radio::{
    Config, Error, FRAME_BYTES, Flash, FlashOptions, Link, MachineOutput, MessageKind, StoredMachine,
};

const BOARDS: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
/// A log holds twice this. With capacity for two transactions, the machine writes a checkpoint after 16 short
/// records.
const RECORD_BYTES: u32 = 768;
const LOG_BYTES: usize = 2 * RECORD_BYTES as usize + 72;

type Space = fixed_space! { nodes: 3, log_entries: 2 };
type Commit = two_phase::TwoPhase<Settings, Space>;
type CommitLink = Link<3, 512, 128>;

/// The settings that all boards share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Settings {
    /// The number of changes so far.
    pub version: u32,
    pub sample_interval_ms: u32,
}

impl Settings {
    pub const FACTORY: Self = Self { version: 0, sample_interval_ms: 1_000 };
}

impl quorate::Command for Settings {}

/// The rest of a board.
pub trait Device {
    /// Waits until a user asks for another sample interval. The future is often dropped before it completes.
    async fn next_interval_ms(&mut self) -> u32;
    /// Returns true if this board can run with these settings.
    fn supports(&self, settings: Settings) -> bool;
    /// Activates the settings, at each boot and after each change. A change is in flash by then.
    fn apply(&mut self, settings: Settings);
    /// Shows the outcome of a change that this board has proposed. A reset loses this report.
    fn show(&mut self, proposed: Settings, outcome: Outcome);
}

/// An event of the machine that this board acts on.
enum Event {
    Prepare(TxId, Settings),
    Commit(TxId, Settings),
    Ended(TxId, Outcome),
}

/// Runs a board until its flash fails. The partitions hold the logs of coordinator and participant, and the
/// settings.
pub async fn run<R: Radio, F: NorFlash>(
    config: Config,
    mut radio: R,
    mut rng: impl CryptoRng,
    mut watchdog: impl Watchdog,
    [first, second, third]: [F; 3],
    mut device: impl Device,
) -> Result<Infallible, Error<F::Error>> {
    let mut buffer = [0; 2 * LOG_BYTES];
    let mut frame = [0; FRAME_BYTES];

    let mut store = open(&config, third)?;
    let stored = store.read_log(&mut buffer)?.last().map(postcard::from_bytes);
    let mut settings = stored.unwrap_or(Ok(Settings::FACTORY)).map_err(|_| Error::InvalidRecords)?;
    device.apply(settings);

    let mut link = CommitLink::new(config.link(store.incarnation(), radio.phy(), &mut rng), rng.next_u64())?;
    let mut memory = Unrestored::<Commit>::new(&timing(config.id), now());
    let logs = [open(&config, first)?, open(&config, second)?];
    let mut node = StoredMachine::restore(&mut memory, logs, &mut buffer, rng.next_u64())?;
    let mut proposal = None;

    loop {
        let mut event = None;
        while node.poll(now(), |output| event = route(output, &mut link))? {
            match event.take() {
                Some(Event::Prepare(tx, new)) => {
                    vote(node.machine, tx, new.version == settings.version + 1 && device.supports(new));
                }
                Some(Event::Commit(tx, new)) => {
                    // After a reset, the machine repeats the decision until it is acknowledged. So
                    // acknowledge last, or a reset could lose the new settings.
                    let mut bytes = [0; 16];
                    let bytes = postcard::to_slice(&new, &mut bytes).map_err(|_| BufferFull)?;
                    store.checkpoint(bytes, None)?;
                    settings = new;
                    device.apply(settings);
                    answer(node.machine, participant::Request::Acknowledge(tx));
                }
                Some(Event::Ended(tx, outcome)) => {
                    if let Some((own, proposed)) = proposal
                        && tx == own
                    {
                        proposal = None;
                        device.show(proposed, outcome);
                    }
                }
                None => {}
            }
        }

        watchdog.feed();
        let next_feed = now().after((watchdog.timeout() / 2).into());

        if let Some(transmission) = link.transmit(now(), R::MTU) {
            match radio.send(transmission.frame()).await {
                Ok(()) => transmission.sent(now()),
                Err(_) => transmission.not_sent(now()),
            }
        }

        let wish =
            async { if proposal.is_none() { device.next_interval_ms().await } else { pending().await } };
        let deadline =
            node.machine.deadline().into_iter().chain(link.deadline()).fold(next_feed, Instant::min);
        match radio.receive_until(&mut frame, select(wish, sleep_until(deadline))).await {
            Either::Second(Either::First(sample_interval_ms)) => {
                let new = Settings { version: settings.version + 1, sample_interval_ms };
                match propose(node.machine, new) {
                    Some(tx) => proposal = Some((tx, new)),
                    None => device.show(new, Outcome::Aborted(AbortReason::Cancelled)),
                }
            }
            Either::First(Ok(len)) => deliver(node.machine, &mut link, &mut frame[..len]),
            Either::First(Err(_)) => Timer::after_millis(2).await,
            Either::Second(Either::Second(())) => {}
        }
    }
}

fn timing(id: NodeId) -> two_phase::Config<Space> {
    // With equal intervals, a board would wake up and send whenever the coordinator repeats a message to it.
    let resend_interval = Duration::from_millis(60 + 13 * id.get());
    two_phase::Config {
        vote_timeout: Duration::from_secs(2),
        resend_interval,
        ..two_phase::Config::new(id, &BOARDS)
    }
}

fn open<F: NorFlash>(config: &Config, partition: F) -> Result<Flash<F>, Error<F::Error>> {
    let options = FlashOptions {
        cluster: config.cluster,
        node: config.id,
        start_bytes: 0,
        pages: (partition.capacity() / F::ERASE_SIZE) as u32,
        record_bytes: RECORD_BYTES,
        snapshot_bytes: 0,
    };
    Ok(Flash::open(partition, options)?)
}

/// Returns `None` while earlier changes fill the table of the coordinator.
fn propose(machine: &mut Commit, new: Settings) -> Option<TxId> {
    let transaction = Transaction::of(BOARDS.map(|board| (board, new))).ok()?;
    let ticket = machine.request(now(), ByRole::Coordinator(coordinator::Request::Begin(transaction)));
    if let Ok(ByRole::Coordinator(coordinator::Ticket::Begun(tx))) = ticket { Some(tx) } else { None }
}

fn vote(machine: &mut Commit, tx: TxId, is_acceptable: bool) {
    // Another open transaction acts as a lock on the settings. The lock survives a reset, because the machine
    // restores its yes votes.
    let is_locked = machine.participant().transactions().any(|other| other != tx);
    let is_yes = is_acceptable && !is_locked;

    let request =
        if is_yes { participant::Request::VotePrepared(tx) } else { participant::Request::VoteAbort(tx) };
    answer(machine, request);
}

fn answer(machine: &mut Commit, request: participant::Request) {
    let answered = machine.request(now(), ByRole::Participant(request));
    assert!(answered.is_ok(), "the machine has just asked");
}

fn deliver(machine: &mut Commit, link: &mut CommitLink, frame: &mut [u8]) {
    if let Some(received) = link.receive(now(), frame)
        && let Ok(message) = Commit::decode_message(received.message)
    {
        machine.handle(now(), Input::Message { from: received.from, message });
    }
}

/// Queues a message, or copies an event out of the machine.
fn route(output: MachineOutput<'_, Commit>, link: &mut CommitLink) -> Option<Event> {
    match output {
        MachineOutput::Send { to, message } => {
            link.enqueue(now(), to, MessageKind::Peer, |buffer| Commit::encode_message(&message, buffer));
            None
        }
        MachineOutput::Event(ByRole::Participant(participant::Event::Prepare { tx, write_set, .. })) => {
            Some(Event::Prepare(tx, *write_set))
        }
        MachineOutput::Event(ByRole::Participant(participant::Event::Decision {
            tx,
            commit: true,
            write_set,
        })) => Some(Event::Commit(tx, *write_set)),
        MachineOutput::Event(ByRole::Coordinator(coordinator::Event::Ended { tx, outcome, .. })) => {
            Some(Event::Ended(tx, outcome))
        }
        // An abort leaves nothing to undo.
        MachineOutput::Event(_) => None,
    }
}

fn now() -> Instant {
    Instant::from_micros(embassy_time::Instant::now().as_micros())
}

async fn sleep_until(deadline: Instant) {
    Timer::after_micros(deadline.as_micros().saturating_sub(now().as_micros())).await;
}
