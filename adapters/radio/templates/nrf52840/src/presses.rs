//! The value that `register` stores. This file names no chip, so that build.rs can check the type.

/// How often a button was pressed.
pub type Presses = u64;
