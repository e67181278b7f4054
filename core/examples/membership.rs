//! A fleet of 30 members notices that one has stopped, and that it is back.
//!
//! ```text
//! cargo run -p quorate --example membership
//! ```

#[path = "../tests/support/driver.rs"]
mod driver;
#[path = "../tests/support/fleet.rs"]
mod fleet;

use fleet::Fleet;
use quorate::fixed_space;
use quorate::swim::{Status, Swim};
use std::time::Duration;

const MEMBERS: u64 = 30;
const MINUTE: Duration = Duration::from_secs(60);

/// One contact, 16 members in a message, and 32 in the table.
type Space = fixed_space! { nodes: 1, log_entries: 1, chunk_bytes: 1, requests: 16 };

fn main() {
    println!("a member takes {} bytes, and allocates none", size_of::<Swim<Space, 32>>());
    let mut fleet = Fleet::<Space, 32>::new(MEMBERS);
    let joined = fleet.run_until(MINUTE, Fleet::is_complete).expect("all know all");
    println!("{MEMBERS} members, which start with one contact, know each other after {joined:.1?}");

    fleet.sent.clear();
    fleet.advance(Duration::from_secs(10));
    let rate = fleet.sent.len() as f64 / 10.0 / MEMBERS as f64;
    println!("each sends {rate:.1} messages a second");

    fleet.crash(7);
    let has_status =
        |fleet: &Fleet<_, 32>, status| fleet.opinions(7).iter().all(|seen| *seen == Some(status));
    let noticed = fleet.run_until(MINUTE, |fleet| has_status(fleet, Status::Dead)).expect("all notice");
    println!("member 7 stops: all others have noticed after {noticed:.1?}");

    fleet.restart(7);
    let returned = fleet.run_until(MINUTE, |fleet| has_status(fleet, Status::Alive)).expect("all notice");
    println!("member 7 starts again: all others know after {returned:.1?}");
    assert!(fleet.run_until(MINUTE, Fleet::is_complete).is_some(), "it learns of all others too");
}
