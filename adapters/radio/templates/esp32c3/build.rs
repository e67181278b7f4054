//! Gives the image the cluster ID and the key in `site.secret`. The first build makes that file.

fn main() {
    quorate_site::embed();
}
