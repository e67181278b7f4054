//! Gives the image the cluster ID and the key in `site.secret`. The first build makes that file.
//!
//! Also fails the build if a type would misread the flash that earlier builds have written. Add a line for
//! each stored type of yours, and commit the folder `schemas`.
#![expect(dead_code, reason = "only the types of these modules are used")]

#[path = "src/presses.rs"]
mod presses;
#[path = "src/runs.rs"]
mod runs;
#[path = "src/bin/settings/firmware.rs"]
mod settings;
#[path = "src/valves.rs"]
mod valves;
#[path = "src/valves2.rs"]
mod valves2;

use quorate_site::{check_state, check_type};

fn main() {
    quorate_site::embed();

    check_state::<valves::Valves>("valves");
    check_state::<valves2::Valves>("valves");
    check_state::<runs::Station>("station");
    check_type::<presses::Presses>("presses");
    check_type::<settings::Settings>("settings");
}
