//! Measures the flash, RAM and stack of machines on a chip.
//!
//! The images in `src/bin` contain a machine, its codec and an empty driver. Their size minus that of `bare`
//! is the size of the machine. `world` runs three nodes on the board and measures the stack.
//! `adapters/radio/templates/sizes/sizes.py` builds all images and prints the table of
//! `docs/boards/reference/measurements.md`.
#![no_std]
#![deny(unsafe_code)]

pub mod drive;
pub mod machines;
pub mod stack;
