//! Tries the state of a firmware on simulated boards, under faults and through an update.

mod catch_up;
mod observed;
mod outputs;
mod site;
mod tasks;
mod update;

pub use catch_up::interrupt_catch_up;
pub use outputs::{Hardware, Outputs, Pins};
pub use update::replay_early_command;

use observed::Observed;
use quorate::{Bounded, EntryMeta, Rng, codec};
use quorate_embassy::{Board, Client, Config, Membership, NoWatchdog, Region, Voter};
use site::Site;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use tasks::Probe;

const FAULTS: usize = 6;

/// A firmware to try: its voter, its region of flash, its commands and its invariant.
///
/// A run has as many voters as the voter has capacity for, and three clients. All of them send commands. It
/// fails if
///
/// - the invariant does not hold, or two boards encode different states or replies for the same entry;
/// - a deadline stays due after its `tick`;
/// - a state, a command or a reply does not decode again, or exceeds its `MaxSize`;
/// - a board stops, panics, is not served after the faults, or does not catch up.
///
/// The radio and the flash are those of an nRF52840. `docs/boards/tutorial.md` has an example.
pub struct Firmware {
    version: u8,
    voters: usize,
    flash_bytes: u32,
    loss: f64,
    configure: Box<dyn Fn(&mut Config)>,
    outputs: Option<Outputs>,
    start: Box<Start>,
    idle: Box<Idle>,
    decodes_command: Decodes,
    decodes_state: Decodes,
}

/// Starts the tasks of a board.
type Start = dyn Fn(&mut Site<'_>, usize);
/// Takes the encoded state after an entry through its next deadlines.
type Idle = dyn Fn(&Probe, EntryMeta, &[u8]) -> Result<(), String>;
type Decodes = fn(&[u8]) -> bool;

impl Firmware {
    /// A firmware with the type of `voter`, which itself is not used. `commands` draws a command, and
    /// `invariant` gets each state that `on_change` would.
    pub fn new<
        A: Bounded,
        const NODES: usize,
        const CHANGES: bool,
        const BUFFER: usize,
        const START: u32,
        const END: u32,
    >(
        _voter: &Voter<A, NODES, CHANGES, BUFFER>,
        region: Region<START, END>,
        commands: impl Fn(&mut Rng) -> A::Command + Copy + 'static,
        invariant: impl Fn(&A) -> bool + Copy + 'static,
    ) -> Self {
        crate::overflow::warn_unless_checked::<A>();

        let voters = NODES - usize::from(CHANGES);
        let start = move |site: &mut Site<'_>, at: usize| {
            let (config, radio, flash) = site.parts(at);
            let board =
                Board { config, radio, rng: site.world.entropy(), watchdog: NoWatchdog, flash, region };
            let founders = Vec::from_iter(1..=voters as u64);
            let (probe, rng) = (Probe { at, seen: Rc::clone(&site.seen) }, Rng::new(site.world.rng.next()));
            if at < voters {
                site.world.spawn(at, async move {
                    let voter = Voter::<Observed<A>, NODES, CHANGES, BUFFER>::new();
                    let on_change = |state: Option<&Observed<A>>| {
                        if let Some(state) = state {
                            probe.report(probe.on_change(voter.status(), state, invariant));
                        }
                    };
                    let task = Box::pin(voter.run(board, Membership::Founder(&founders), on_change));
                    probe.run(task, voter.handle(), commands, rng).await;
                });
            } else {
                site.world.spawn(at, async move {
                    let client = Client::<Observed<A>>::new();
                    let task = client.run(&board.config, board.radio, board.rng, board.watchdog, &founders);
                    probe.run(async { task.await.into() }, client.handle(), commands, rng).await;
                });
            }
        };
        Self {
            version: A::VERSION,
            voters,
            flash_bytes: END,
            loss: 0.2,
            configure: Box::new(|_| {}),
            outputs: None,
            start: Box::new(start),
            idle: Box::new(move |probe, entry, bytes| probe.idle(entry, bytes, invariant)),
            decodes_command: |bytes| codec::decode_exact::<A::Command>(bytes).is_ok(),
            decodes_state: |bytes| A::restore(bytes).is_ok(),
        }
    }

    /// Sets the share of frames that each receiver loses. The default is 0.2.
    #[must_use]
    pub fn loss(self, loss: f64) -> Self {
        Self { loss, ..self }
    }

    /// Changes the settings of each board with this firmware.
    #[must_use]
    pub fn configure(self, configure: impl Fn(&mut Config) + 'static) -> Self {
        Self { configure: Box::new(configure), ..self }
    }

    /// Lets [`check`](Self::check) run a second cluster for each seed, whose voters drive outputs.
    #[must_use]
    pub fn outputs(self, outputs: Outputs) -> Self {
        Self { outputs: Some(outputs), ..self }
    }

    /// Runs a new cluster for each seed. Its boards are switched off, jammed and reset, and lose power while
    /// they write. At the end, the state goes through its next 100 deadlines without commands.
    ///
    /// # Errors
    /// The first run that fails. With [`outputs`](Self::outputs), also if no run has ever set one.
    pub fn check(&self, seeds: Range<u64>) -> Result<(), Violation> {
        let mut has_set_output = false;
        for seed in seeds.clone() {
            let mut site = Site::new(self, seed);
            site.settle()?;
            (0..FAULTS).try_for_each(|_| site.fault())?;
            site.settle()?;
            site.idle()?;

            if let Some(outputs) = &self.outputs {
                has_set_output |= outputs.run(Site::with_outputs(self, Some(outputs), seed))?;
            }
        }

        if self.outputs.is_some() && !has_set_output {
            let message =
                "no board has set an output: check the commands and the watchdog, or run more seeds";
            return Err(Violation { seed: seeds.start, message: message.into(), steps: Vec::new() });
        }
        Ok(())
    }

    /// Updates a cluster from the `old` firmware to this one for each seed, under the same faults. Boards go
    /// back and forth, and then the upgrade is finished. Two clients keep the old firmware. The loss is that
    /// of `old`. Releases with the same `VERSION`, such as the steps of a key change, have no upgrade to
    /// finish.
    ///
    /// # Errors
    /// The first run that fails.
    pub fn check_update_from(&self, old: &Self, mut seeds: Range<u64>) -> Result<(), Violation> {
        seeds.try_for_each(|seed| update::run(old, self, seed))
    }
}

/// A run that has failed. Its seed repeats it.
#[derive(Clone, PartialEq, Eq)]
pub struct Violation {
    /// The seed of the run.
    pub seed: u64,
    /// The check that has failed.
    pub message: String,
    /// The faults, updates and changes of pins before that, each with its time.
    pub steps: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}: {}", self.seed, self.message)?;
        self.steps.iter().try_for_each(|step| write!(f, "\n{step}"))
    }
}

/// As `Display`, since a test prints this form.
impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Violation {}
