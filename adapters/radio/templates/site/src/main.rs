//! Makes the file of a site, or replaces its key.

use quorate_site::{Rotation, Site};
use std::path::Path;
use std::process::ExitCode;

const USAGE: &str = "\
usage: quorate-site new FILE       makes a site with a random cluster ID and key
       quorate-site rotate FILE    takes the next of three steps that replace the key";

fn main() -> ExitCode {
    let result = match std::env::args_os().skip(1).collect::<Vec<_>>().as_slice() {
        [verb, file] if verb == "new" => {
            Site::create(Path::new(file)).map(|_| "Keep a copy: all boards of this site need this file.")
        }
        [verb, file] if verb == "rotate" => Site::rotate(Path::new(file)).map(|site| match site.rotation {
            Rotation::Next(_) => {
                "Step 1 of 3: the new key is accepted. Update every board, then run this again."
            }
            Rotation::Previous(_) => {
                "Step 2 of 3: the new key is used. Update every board, then run this again."
            }
            Rotation::Done => "Step 3 of 3: the old key is refused. Update every board.",
        }),
        [help] if help == "--help" || help == "-h" => Ok(USAGE),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };

    match result {
        Ok(advice) => {
            println!("{advice}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("quorate-site: {error}");
            ExitCode::FAILURE
        }
    }
}
