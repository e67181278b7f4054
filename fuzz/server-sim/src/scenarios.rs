//! The scenarios: short stories with random parameters, each on names of its own.
//!
//! A scenario is an `async fn(Scenario) -> Played` with a line in [`SCENARIOS`]. See
//! [`Client`](crate::stage::Client) for its requests. A test plays each scenario by itself.
//!
//! A scenario is polled as a whole, without wakers. So `try_join_all` needs a known number of futures, up to
//! 30.

mod channels;
mod commands;
mod connections;
mod contention;
mod expiry;
mod hostile;
mod limits;
mod listings;
mod locks;
mod members;
mod outages;
mod routing;
mod sagas;
mod scripts;
mod shares;
mod users;
mod waiters;

use crate::stage::{Phase, ScenarioKind};

macro_rules! scenarios {
    ($($module:ident::$play:ident, $phase:ident, $weight:literal;)*) => {
        &[$(ScenarioKind {
            name: concat!("scenario ", stringify!($module), "::", stringify!($play)),
            phase: Phase::$phase,
            weight: $weight,
            play: |scenario| Box::pin($module::$play(scenario)),
        }),*]
    };
}

/// Each scenario with its phase and its weight. The usual weight is 10, and a costly scenario has less.
pub(crate) const SCENARIOS: &[ScenarioKind] = scenarios! {
    channels::changes, Alone, 15;
    channels::share, Alone, 4;
    channels::start, Alone, 15;
    commands::restricted, Any, 40;
    commands::unrestricted, Any, 70;
    connections::end, Any, 6;
    connections::full_disks, Alone, 10;
    connections::state, Any, 20;
    connections::stop, Alone, 10;
    connections::timeouts, Alone, 6;
    contention::busy_key, Alone, 12;
    contention::counters, Any, 15;
    contention::expiring, Any, 10;
    contention::order, Any, 8;
    contention::write_skew, Any, 10;
    expiry::key, Any, 20;
    expiry::key_before_lock, Any, 10;
    expiry::crowd, Any, 1;
    expiry::lease, Any, 20;
    expiry::power_cut, Alone, 8;
    expiry::units, Any, 6;
    hostile::connections, Alone, 3;
    hostile::debts, Alone, 2;
    hostile::flood, Alone, 10;
    hostile::guesses, Alone, 2;
    hostile::limits, Alone, 2;
    hostile::lone_node, Alone, 5;
    limits::changes, Any, 15;
    limits::locks, Alone, 8;
    listings::databases, Alone, 10;
    listings::keys, Any, 10;
    listings::large_collection, Healthy, 10;
    listings::large_values, Alone, 8;
    listings::random_members, Any, 5;
    listings::sagas, Any, 5;
    locks::attempts, Healthy, 20;
    locks::many, Any, 10;
    locks::model, Any, 30;
    locks::names, Any, 10;
    locks::observers, Any, 8;
    locks::race, Any, 10;
    locks::repeated, Healthy, 15;
    members::change, Alone, 10;
    outages::hanging_disks, Alone, 10;
    outages::minority, Alone, 8;
    routing::restarts, Alone, 5;
    routing::stuck_disk, Alone, 5;
    sagas::model, Any, 12;
    sagas::times, Any, 10;
    scripts::limits, Any, 5;
    scripts::reads, Any, 5;
    scripts::values, Any, 8;
    shares::keys, Any, 8;
    shares::locks, Alone, 4;
    shares::sagas, Alone, 4;
    shares::sessions, Healthy, 4;
    users::concurrent_changes, Any, 5;
    users::guest, Alone, 6;
    users::isolation, Any, 10;
    users::login, Any, 8;
    users::passwords, Alone, 4;
    users::permissions, Any, 15;
    users::revocation, Any, 25;
    waiters::behind, Alone, 15;
    waiters::order, Healthy, 15;
    waiters::race, Any, 25;
    waiters::streams, Any, 8;
    waiters::timeout, Any, 10;
};
