//! The scenes: short stories with random parameters, each on names of its own.
//!
//! A scene is an `async fn(Scene) -> Played` with a line in [`SCENES`]. See [`Client`](crate::stage::Client)
//! for its requests. `tests/seeds.rs` plays each scene by itself.

mod channels;
mod expiry;
mod hostile;
mod members;
mod waiters;

use crate::stage::{Phase, SceneKind};

macro_rules! scenes {
    ($($module:ident::$play:ident, $phase:ident, $weight:literal;)*) => {
        &[$(SceneKind {
            name: concat!("scene ", stringify!($module), "::", stringify!($play)),
            phase: Phase::$phase,
            weight: $weight,
            play: |scene| Box::pin($module::$play(scene)),
        }),*]
    };
}

/// Each scene with its phase and its weight. The usual weight is 10, and a costly scene has less.
pub(crate) const SCENES: &[SceneKind] = scenes! {
    expiry::key, Any, 20;
    expiry::lease, Any, 20;
    expiry::key_before_lock, Any, 10;
    channels::start, Alone, 15;
    channels::changes, Alone, 15;
    channels::share, Alone, 4;
    hostile::flood, Alone, 10;
    hostile::limits, Alone, 2;
    hostile::guesses, Alone, 2;
    hostile::lone_node, Alone, 5;
    members::change, Alone, 10;
    waiters::order, Healthy, 15;
    waiters::race, Any, 25;
    waiters::timeout, Any, 10;
    waiters::streams, Any, 8;
};
