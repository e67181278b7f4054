//! Gives the image the cluster ID and the key in `site.secret`. The first build makes that file.
//!
//! Also fails the build if a type would misread the flash that earlier builds have written. Commit the folder
//! `schemas`.

#[path = "src/state.rs"]
mod state;

fn main() {
    quorate_site::embed();
    quorate_site::check_state::<state::Station>("station");
}
