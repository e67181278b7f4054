//! Commands and reads a cluster of boards from a host, through a board on a serial port or over UDP.
//!
//! A [`Gateway`] is a client: it does not vote, and stores nothing. Its calls block, and it does nothing
//! between them. The crate needs a Unix, and is tested on Linux.
//!
//! ```
//! use quorate_gateway::{Config, Error, Gateway, Port};
//! # #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
//! # #[derive(postcard::experimental::max_size::MaxSize)]
//! # struct Tank(u8);
//! # impl quorate::State for Tank {
//! #     type Command = i8;
//! #     type Reply = ();
//! #     fn apply(&mut self, _: quorate::EntryMeta, _: &i8) {}
//! # }
//!
//! // `Tank` is the state that the boards run.
//! fn fill(port: &str, key: [u8; 32]) -> Result<Tank, Error> {
//!     let config = Config::new(7, 100).with_keys(key, None);
//!     let mut gateway = Gateway::<Tank>::open(config, Port::serial(port), &[1, 2, 3])?;
//!     gateway.command(50)?;
//!     gateway.read()
//! }
//!
//! assert!(matches!(fill("/dev/unplugged", [7; 32]), Err(Error::Disconnected { .. })));
//! ```
//!
//! In the repository, `docs/boards/guides/gateway.md` shows how to set up the bridge.
#![cfg_attr(
    not(test),
    deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)
)]

mod clock;
mod connection;
mod error;
mod gateway;
mod port;
#[cfg(test)]
mod tests;
mod udp;

pub use clock::Clock;
pub use error::Error;
pub use gateway::{Counters, Gateway};
pub use port::Port;
#[doc(no_inline)]
pub use quorate_radio::{CommandError, Config, ConfigError, MemberStatus, Members, Phy, WithLocks};
pub use udp::Udp;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
