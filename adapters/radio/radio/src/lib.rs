//! [`quorate`] on a microcontroller: frames over a lossy radio and records in flash, without an allocator.
//!
//! With embassy, use `quorate-embassy`, which runs these types. The types have no clock, radio or executor,
//! so a main loop or another runtime can run them too. Nothing is `async`: a call that writes to flash blocks
//! until the write is complete.
//!
//! - [`Member`] is a voter or a learner of a replicated application, and [`Client`] a board that has no
//!   copy of the state. Both send commands, and the requests of a [`Reader`].
//! - [`RegisterMember`] keeps one value on Paxos, for chips that cannot afford a log.
//! - [`Link`] turns messages into frames. It adds checksums, fragments long messages, drops duplicates, and
//!   decides when to send. `docs/internals/reference/radio-format.md` describes the bytes.
//! - [`Bridge`] passes frames between the radio and a gateway.
//! - [`Phy`] computes the airtime of a frame.
//! - [`Flash`] is a log that survives power cuts. [`StoredMachine`] stores the records of any machine in that
//!   log.
//! - [`Fence`] checks fencing tokens at the resource that a lock protects.
//!
//! # Features
//!
//! None are enabled by default. `auth` adds authenticated encryption (`Key`). `defmt` lets errors and
//! counters be logged. `serial` adds the framing for a serial line (`line`).
#![no_std]
#![forbid(unsafe_code)]
#![cfg_attr(
    not(test),
    deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)
)]

#[cfg(test)]
extern crate std;

mod caller;
mod claims;
mod client;
mod config;
mod error;
mod fence;
mod flash;
mod frame;
#[cfg(feature = "serial")]
pub mod line;
mod link;
mod locks;
mod member;
mod phy;
mod reader;
mod register;
mod request;
#[cfg(feature = "auth")]
mod source;
mod stored_machine;

pub use client::Client;
pub use config::{
    BoardLink, Config, FRAME_BYTES, MAX_COMMAND_BYTES, MIN_FRAME_BYTES, Machine, Sizes, Timeouts,
};
pub use error::Error;
pub use fence::{Fence, FenceDecision};
pub use flash::{Flash, FlashError, FlashOptions};
pub use frame::MessageKind;
#[cfg(feature = "auth")]
pub use link::Key;
pub use link::{
    Backoff, Bridge, ConfigError, Counters, DroppedFrames, DutyCycle, Link, LinkConfig, MessageBuffer,
    Received, Transmission,
};
pub use locks::{Locks, WithLocks};
pub use member::{Member, Membership, Memory, NoContact, Receiver};
pub use phy::Phy;
pub use quorate::lock_service::{HasLocks, StateOrLock};
#[doc(no_inline)]
pub use rand_core::CryptoRng;
pub use reader::{Chunk, MemberStatus, Members, Reader, Subject};
pub use register::{RegisterMember, RegisterMemory};
pub use request::{CommandError, JoinRefusal, Request, Response};
#[cfg(feature = "auth")]
pub use source::FrameSource;
pub use stored_machine::{MachineOutput, StoredMachine};

#[cfg(all(doctest, feature = "auth"))]
#[doc = include_str!("../README.md")]
struct Readme;
