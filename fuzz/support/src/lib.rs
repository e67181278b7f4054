//! Drivers, models and applications that the tests, benchmarks and fuzz targets of several packages share.
//!
//! Without features, this crate needs no allocator: `adapters/radio/templates/sizes` runs [`world`] on a
//! chip.
//!
//! The other features must not enable `alloc`. The tests of `quorate` and `quorate-radio` use them,
//! so they would never run without `alloc`, and would not compile with `--cfg quorate_narrow`.

#![cfg_attr(not(feature = "std"), no_std)]
#![allow(missing_docs, reason = "only the tests of this repository use these items")]

pub mod lock_world;
pub mod world;

#[cfg(all(feature = "alloc", feature = "std"))]
pub mod bank;
#[cfg(feature = "std")]
pub mod callgrind;
#[cfg(feature = "std")]
pub mod disk;
#[cfg(feature = "std")]
pub mod lock_manager_model;
#[cfg(feature = "std")]
pub mod lock_table_model;
#[cfg(feature = "properties")]
pub mod properties;
#[cfg(feature = "radio")]
pub mod radio;
#[cfg(feature = "std")]
pub mod stock;
