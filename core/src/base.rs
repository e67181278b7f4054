//! What all engines are made of: IDs, time, random numbers, bounded collections and their encoding.

pub(crate) mod batch;
pub mod codec;
pub(crate) mod command;
pub(crate) mod id;
pub mod quorum;
pub(crate) mod rng;
pub mod space;
pub(crate) mod time;
