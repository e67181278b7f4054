//! Drivers, models and applications that the tests, benchmarks and fuzz targets of several packages share.
//!
//! Without features, this crate needs no allocator: `adapters/radio/templates/sizes` runs [`world`] on a
//! chip.
//!
//! No feature may enable `quorate/alloc`. The tests of `quorate` and `quorate-radio` use this crate,
//! so they would never run without `alloc`, and would not compile with `--cfg quorate_narrow`.

#![cfg_attr(not(feature = "std"), no_std)]
#![allow(missing_docs, reason = "only the tests of this repository use these items")]

pub mod lock_world;
pub mod world;

#[cfg(feature = "std")]
pub mod callgrind;
#[cfg(feature = "std")]
pub mod chain;
#[cfg(feature = "std")]
pub mod disk;
#[cfg(feature = "std")]
pub mod key_locks_model;
#[cfg(feature = "std")]
pub mod lock_table_model;
#[cfg(feature = "properties")]
pub mod properties;
#[cfg(feature = "radio")]
pub mod radio;
#[cfg(feature = "std")]
pub mod stock;
