//! Raft and distributed locks for microcontrollers on embassy: `no_std`, no allocator, over a lossy radio.
//!
//! A [`Voter`] holds a replica of a [`State`], and a [`Client`] has none. Each is a `static` whose `run`
//! takes the hardware of a [`Board`]. Any task can then send commands, read the state, or acquire a [`Lock`].
//! An [`ExclusiveOutput`] is on at no more than one voter. Chips that are too small for a log can replicate a
//! single [`Register`] instead, which can have a [`RegisterLock`].
//!
//! ```
//! use postcard::experimental::max_size::MaxSize;
//! use quorate_embassy::{Board, Config, CryptoRng, NorFlash, Radio, Region, Watchdog};
//! use quorate_embassy::{EntryMeta, Membership, State, Voter};
//!
//! #[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
//! struct Lamp(bool);
//!
//! impl State for Lamp {
//!     type Command = ();
//!     type Reply = bool;
//!
//!     fn apply(&mut self, _: EntryMeta, (): &()) -> bool {
//!         self.0 = !self.0;
//!         self.0
//!     }
//! }
//!
//! static LAMP: Voter<Lamp, 3> = Voter::new();
//!
//! async fn vote(
//!     id: u64,
//!     key: [u8; 32],
//!     radio: impl Radio,
//!     rng: impl CryptoRng,
//!     watchdog: impl Watchdog,
//!     flash: impl NorFlash,
//!     mut switch: impl FnMut(bool),
//! ) {
//!     let config = Config::new(7, id).with_keys(key, None); // needs the feature `auth`
//!     let region = Region::<0xC_0000, 0x10_0000>;
//!     let board = Board { config, radio, rng, watchdog, flash, region };
//!     // Without contact to the others, the lamp is off.
//!     let show = |lamp: Option<&Lamp>| switch(lamp.is_some_and(|lamp| lamp.0));
//!     let _error = LAMP.run(board, Membership::Founder(&[1, 2, 3]), show).await;
//! }
//!
//! async fn on_button() {
//!     let _is_lit = LAMP.command(()).await;
//! }
//! ```
//!
//! Besides this crate, the state needs `serde`, and `postcard` with its feature `experimental-derive`, for
//! their derive macros. `docs/boards/tutorial.md` in the repository leads from simulated boards to firmware
//! for the nRF52840.
//!
//! # Features
//!
//! None is enabled by default.
//!
//! | feature | adds |
//! |---|---|
//! | `nrf`, `esp-now`, `udp`, `lora` | the [`radio`] of that name |
//! | `serial` | a serial line as a radio, and the task `bridge` for a gateway |
//! | `auth` | authenticated encryption of all frames |
//! | `defmt` | logs of new leaders, new voters and lost contact, and `defmt::Format` for errors |
#![no_std]
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod block_on;
mod board;
#[cfg(feature = "serial")]
mod bridge;
mod client;
mod handle;
mod lease;
mod lock;
mod mailbox;
mod output;
pub mod radio;
mod register;
mod turns;
mod voter;
mod watchdog;

pub use block_on::BlockOn;
pub use board::{Board, Region};
#[cfg(feature = "serial")]
pub use bridge::bridge;
pub use client::Client;
pub use handle::Handle;
pub use lease::LockError;
pub use lock::{Guard, Lock};
pub use output::{ExclusiveOutput, OutputOwner};
pub use radio::Radio;
pub use register::{
    Register, RegisterGuard, RegisterLock, RegisterStatus, RegisterValue, WithLock, WithoutLock,
};
pub use voter::{Status, Voter};
pub use watchdog::{HEALTHY_RUN, NoWatchdog, Watchdog, WatchdogTooSlow, back_off};

#[cfg(feature = "auth")]
pub use quorate_radio::Key;
#[doc(no_inline)]
pub use {
    embedded_storage::nor_flash::NorFlash,
    quorate::{Bounded, EntryMeta, State, Timestamp, lock_service::Token},
    quorate_radio::{
        CommandError, Config, ConfigError, Counters, CryptoRng, DutyCycle, Error, Fence, FenceDecision,
        FlashError, HasLocks, Locks, MemberStatus, Members, Membership, NoContact, Phy, Sizes, StateOrLock,
        Timeouts, WithLocks,
    },
};

fn now() -> quorate::Instant {
    quorate::Instant::from_micros(embassy_time::Instant::now().as_micros())
}

/// Converts a deadline to embassy's clock, rounded up to a tick. `None` becomes a time that is never reached.
fn on_clock(time: Option<quorate::Instant>) -> embassy_time::Instant {
    let since_boot = time.and_then(|time| embassy_time::Duration::try_from_micros(time.as_micros()));
    embassy_time::Instant::from_ticks(since_boot.map_or(u64::MAX, |span| span.as_ticks()))
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
