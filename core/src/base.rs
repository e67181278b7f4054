//! Building blocks of all protocols: IDs, time, random numbers, bounded collections and the encoding.

pub(crate) mod batch;
pub mod codec;
pub(crate) mod command;
pub(crate) mod decision;
pub(crate) mod id;
pub(crate) mod rng;
pub(crate) mod rows;
pub mod space;
pub(crate) mod time;
pub(crate) mod wall_time;
