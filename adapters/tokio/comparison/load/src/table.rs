//! The state that the services replicate.

use std::collections::HashMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// So few keys that snapshots cost next to nothing.
pub(crate) const KEYS: usize = 1000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Put {
    pub key: u32,
    pub value: Bytes,
}

impl fmt::Display for Put {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.key.fmt(f)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Table(HashMap<u32, Vec<u8>>);

impl Table {
    pub fn put(&mut self, put: &Put) {
        self.0.insert(put.key, put.value.to_vec());
    }

    pub fn get(&self, key: u32) -> &[u8] {
        self.0.get(&key).map_or(&[], Vec::as_slice)
    }

    pub fn length_of(&self, key: u32) -> usize {
        self.get(key).len()
    }
}
