//! Valves of which at most one is open, even while boards hang, are reset or lose contact.
//!
//! The state alone does not ensure that, because boards learn of a change at different times. But a board
//! holds only a lease on its copy of the state, and closes its valve when that lease expires. So the next
//! valve waits until each earlier one has to be closed.
//!
//! This file names no chip. `cargo run -p quorate-radio-sim --example valves` checks it on simulated boards.

use core::cell::{Cell, RefCell};
use embassy_sync::blocking_mutex::raw::NoopRawMutex;
use embassy_sync::signal::Signal;
use embassy_time::{Duration, Instant, Timer};
use postcard::experimental::max_size::MaxSize;
use quorate_embassy::{EntryMeta, State};

/// The time that a valve takes to close.
pub const TRAVEL: Duration = Duration::from_millis(500);

#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
pub struct Valves {
    /// The board whose valve shall be open.
    pub open: Option<u8>,
    /// How often a valve was closed. A board that has missed some states notices a closing by this count.
    pub closings: u32,
}

impl State for Valves {
    /// The valve to open, or `None` to close all. A command does no harm twice, so it may be repeated.
    type Command = Option<u8>;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, &open: &Option<u8>) {
        if self.open.is_some() && self.open != open {
            self.closings += 1;
        }
        self.open = open;
    }
}

/// The valve of one board.
pub struct Valve<P> {
    board: u8,
    handover: Duration,
    /// Opens the valve for true.
    pin: RefCell<P>,
    is_wanted: Cell<bool>,
    closings: Cell<u32>,
    /// The time by which the valves of all those closings are closed.
    others_closed_at: Cell<Instant>,
    changed: Signal<NoopRawMutex, ()>,
}

impl<P: FnMut(bool)> Valve<P> {
    pub const fn new(board: u8, handover: Duration, pin: P) -> Self {
        Self {
            board,
            handover,
            pin: RefCell::new(pin),
            is_wanted: Cell::new(false),
            closings: Cell::new(0),
            others_closed_at: Cell::new(Instant::MIN),
            changed: Signal::new(),
        }
    }

    /// Takes what the voter passes to `on_change`.
    pub fn show(&self, valves: Option<&Valves>) {
        if let Some(valves) = valves
            && valves.closings != self.closings.get()
        {
            self.closings.set(valves.closings);
            self.others_closed_at.set(Instant::now() + self.handover);
            self.changed.signal(());
        }

        self.is_wanted.set(valves.is_some_and(|valves| valves.open == Some(self.board)));
        self.set_pin();
    }

    /// The command for a press of the button: it closes this valve, or opens it in place of any other.
    pub fn toggle(&self) -> Option<u8> {
        if self.is_wanted.get() { None } else { Some(self.board) }
    }

    /// Opens the valve at the end of a handover. It runs beside the voter.
    pub async fn run(&self) -> ! {
        loop {
            self.changed.wait().await;
            Timer::at(self.others_closed_at.get()).await;
            self.set_pin();
        }
    }

    fn set_pin(&self) {
        let is_open = self.is_wanted.get() && Instant::now() >= self.others_closed_at.get();
        self.pin.borrow_mut()(is_open);
    }
}
