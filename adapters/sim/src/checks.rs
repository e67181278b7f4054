//! The checks of an application, of a protocol and of a schema, and an invariant that any workload can use.

#[cfg(not(target_family = "wasm"))]
pub(crate) mod application;
#[cfg(feature = "world")]
pub(crate) mod availability;
#[cfg(feature = "simulator")]
pub(crate) mod protocol;
#[cfg(all(feature = "simulator", not(target_family = "wasm")))]
pub(crate) mod replicas;
#[cfg(not(target_family = "wasm"))]
pub(crate) mod schema;
#[cfg(not(target_family = "wasm"))]
pub(crate) mod state;
