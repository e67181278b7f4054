//! An output that is on at no more than one board, and whose owner the state decides.

use crate::lease::with_drift;
use crate::{Board, Bounded, EntryMeta, Radio, Voter, Watchdog, WatchdogTooSlow};
use core::cell::{Cell, RefCell};
use embassy_sync::blocking_mutex::CriticalSectionMutex;
use embassy_sync::blocking_mutex::raw::NoopRawMutex;
use embassy_sync::signal::Signal;
use embassy_time::{Duration, Instant, Timer};
use postcard::experimental::max_size::MaxSize;
use serde::{Deserialize, Serialize};

/// The field of a state that names the board whose [`ExclusiveOutput`] shall be on. The default is no board.
///
/// Change the field only with [`set`](Self::set), or reset it to the default. It cannot be cloned, because an
/// old copy that is put back would hide the owners in between.
#[derive(Debug, Default, PartialEq, Eq, MaxSize, Serialize, Deserialize)]
pub struct OutputOwner {
    board: Option<u32>,
    /// The index of an entry since which no other board has been the owner, or 0 if none is known. A board
    /// that has skipped states notices another owner by this index. A counter would not do, because it
    /// repeats once the application resets its state to the default.
    since: u32,
}

impl OutputOwner {
    /// The ID of the owner.
    #[must_use]
    pub const fn get(&self) -> Option<u32> {
        self.board
    }

    /// Makes the board with this ID the owner, or none. `entry` is the argument of `apply` or `tick`.
    pub fn set(&mut self, entry: EntryMeta, board: Option<u32>) {
        let ends_ownership = self.board.is_some() && self.board != board;
        if ends_ownership || self.since == 0 {
            // The indexes of boards have 32 bits.
            self.since = entry.index.get() as u32;
        }
        self.board = board;
    }
}

/// An output, such as a valve, that is on at no more than one voter. That holds while boards hang, are reset
/// or lose contact, if their clocks differ by less than 1 %.
///
/// The output is on while the state names this board as the [owner](OutputOwner), but only after a *pause*.
/// The previous owner may have lost contact, and may hang just before it notices. So each output needs the
/// sum of its board's [contact timeout](crate::Timeouts::contact), its board's
/// [`watchdog_limit`](crate::Config::watchdog_limit), and the travel of its actuator.
///
/// Boards may differ in all three. The pause is the longest that any output of the cluster has ever needed,
/// and the cluster stores it. An output that needs a longer one stays off until that is stored.
///
/// The pause counts from the first state in which this board sees the previous ownership ended. The first
/// owner of a cluster waits too, and so does a board after its boot.
///
/// ```
/// use embassy_futures::select::select;
/// use embassy_time::Duration;
/// use postcard::experimental::max_size::MaxSize;
/// use quorate_embassy::{Board, CryptoRng, NorFlash, Radio, Watchdog, WatchdogTooSlow};
/// use quorate_embassy::{EntryMeta, ExclusiveOutput, Membership, OutputOwner, State, Voter};
///
/// #[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
/// struct Valves(OutputOwner);
///
/// impl State for Valves {
///     type Command = Option<u32>;
///     type Reply = ();
///
///     fn apply(&mut self, entry: EntryMeta, &board: &Option<u32>) {
///         self.0.set(entry, board);
///     }
/// }
///
/// static VALVES: Voter<Valves, 3> = Voter::new();
///
/// async fn vote(
///     board: Board<impl Radio, impl CryptoRng, impl Watchdog, impl NorFlash, 0, 0x8000>,
///     set_pin: impl FnMut(bool),
/// ) -> Result<(), WatchdogTooSlow> {
///     let valve = ExclusiveOutput::new(&VALVES, &board, Duration::from_millis(500), set_pin)?;
///     let show = |valves: Option<&Valves>| valve.show(valves.map(|valves| &valves.0));
///     select(VALVES.run(board, Membership::Founder(&[1, 2, 3]), show), valve.run()).await;
///     Ok(())
/// }
/// ```
pub struct ExclusiveOutput<'v, P> {
    board: u32,
    /// The pause that this output needs from the next owner.
    needed_millis: u32,
    pause: &'v SharedPause,
    set_pin: RefCell<P>,
    is_owner: Cell<bool>,
    /// The latest [`OutputOwner::since`].
    since: Cell<u32>,
    /// The time by which the outputs of all earlier owners are off.
    others_off_at: Cell<Instant>,
    pause_started: Signal<NoopRawMutex, ()>,
}

impl<'v, P: FnMut(bool)> ExclusiveOutput<'v, P> {
    /// The output of the `board` that will run `voter`. Its actuator needs `travel` to reach its safe
    /// position. `set_pin` gets true to switch the output on, and the pin has to start in its safe position.
    ///
    /// # Errors
    /// The watchdog of this board is too slow. The output has to stay off.
    pub fn new<
        A: Bounded,
        G,
        F,
        const NODES: usize,
        const CHANGES: bool,
        const BUFFER: usize,
        const START: u32,
        const END: u32,
    >(
        voter: &'v Voter<A, NODES, CHANGES, BUFFER>,
        board: &Board<impl Radio, G, impl Watchdog, F, START, END>,
        travel: Duration,
        set_pin: P,
    ) -> Result<Self, WatchdogTooSlow> {
        let watchdog = WatchdogTooSlow::check(&board.config, &board.watchdog)?;
        let contact = board.config.timeouts(board.radio.phy(), NODES).contact();
        let contact = Duration::from_millis(contact.as_millis() as u64);
        let needed_millis =
            u32::try_from(with_drift(contact + watchdog + travel).as_millis()).unwrap_or(u32::MAX);
        voter.pause.raise_needed(needed_millis);

        Ok(Self {
            // A voter does not start with a greater ID.
            board: board.config.id.get() as u32,
            needed_millis,
            pause: &voter.pause,
            set_pin: RefCell::new(set_pin),
            is_owner: Cell::new(false),
            since: Cell::new(0),
            others_off_at: Cell::new(Instant::MAX),
            pause_started: Signal::new(),
        })
    }

    /// Sets the output from the owner in a state, or switches it off for `None`. Call it each time that
    /// [`Voter::run`] calls `on_change`.
    pub fn show(&self, owner: Option<&OutputOwner>) {
        if let Some(owner) = owner
            && owner.since != self.since.get()
        {
            self.since.set(owner.since);
            // A board with the first release stores no pause, and relies on that of the next owner.
            // Rule output.previous: The pause covers the previous owner.
            let pause_millis = self.needed_millis.max(self.pause.agreed_millis());
            self.others_off_at.set(Instant::now() + Duration::from_millis(pause_millis.into()));
            self.pause_started.signal(());
        }

        self.is_owner.set(owner.is_some_and(|owner| owner.board == Some(self.board)));
        self.update_pin();
    }

    /// Returns true if the latest state names this board. The output may still be in its pause.
    pub const fn is_owner(&self) -> bool {
        self.is_owner.get()
    }

    /// Switches the output on at the end of a pause. Run it beside the voter, in the same task.
    pub async fn run(&self) -> ! {
        loop {
            self.pause_started.wait().await;
            Timer::at(self.others_off_at.get()).await;
            self.update_pin();
        }
    }

    fn update_pin(&self) {
        // Rule output.covered: An output is on only once the pause of the cluster covers it.
        let is_covered = self.pause.agreed_millis() >= self.needed_millis;
        let is_on = self.is_owner.get() && is_covered && Instant::now() >= self.others_off_at.get();
        self.set_pin.borrow_mut()(is_on);
    }
}

/// The pause, as a voter and its outputs share it. Both of its times only rise.
pub(crate) struct SharedPause {
    /// The longest pause that an output of this board needs.
    needed_millis: CriticalSectionMutex<u32>,
    /// The pause that the cluster has stored, as of the latest state.
    agreed_millis: CriticalSectionMutex<u32>,
}

impl SharedPause {
    pub(crate) const fn new() -> Self {
        Self { needed_millis: CriticalSectionMutex::new(0), agreed_millis: CriticalSectionMutex::new(0) }
    }

    pub(crate) fn needed_millis(&self) -> u32 {
        self.needed_millis.lock(|needed| *needed)
    }

    fn agreed_millis(&self) -> u32 {
        self.agreed_millis.lock(|agreed| *agreed)
    }

    fn raise_needed(&self, millis: u32) {
        self.needed_millis.lock(|needed| *needed = millis.max(*needed));
    }

    pub(crate) fn raise_agreed(&self, millis: u32) {
        self.agreed_millis.lock(|agreed| *agreed = millis.max(*agreed));
    }
}
