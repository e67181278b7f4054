//! Makes the file of a site, replaces its key, or prints the identity of a board.

use quorate_site::{Identity, Rotation, Site};
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::ExitCode;

const USAGE: &str = "\
usage: quorate-site new FILE       makes a site with a random cluster ID and key
       quorate-site rotate FILE    takes the next of three steps that replace the key
       quorate-site id ID [FIRST_VOTERS [REPLACED_ID]]
                                   prints the identity of an nRF52840 in Intel HEX, for `probe-rs download`;
                                   the default is 3 first voters";

fn main() -> ExitCode {
    let result = match std::env::args_os().skip(1).collect::<Vec<_>>().as_slice() {
        [verb, file] if verb == "new" => Site::create(Path::new(file))
            .map(|_| "Keep a copy: all boards of this site need this file.".to_owned()),
        [verb, file] if verb == "rotate" => {
            Site::rotate(Path::new(file)).map(|site| advice(&site).to_owned())
        }
        [verb, id, rest @ ..] if verb == "id" && rest.len() <= 2 => identity(id, rest).map(Identity::to_hex),
        [help] if help == "--help" || help == "-h" => Ok(USAGE.to_owned()),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };

    match result {
        Ok(text) => {
            println!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("quorate-site: {error}");
            ExitCode::FAILURE
        }
    }
}

const fn advice(site: &Site) -> &'static str {
    match site.rotation {
        Rotation::Next(_) => "Step 1 of 3: the new key is accepted. Update every board, then run this again.",
        Rotation::Previous(_) => "Step 2 of 3: the new key is used. Update every board, then run this again.",
        Rotation::Done => "Step 3 of 3: the old key is refused. Update every board.",
    }
}

fn identity(id: &OsString, rest: &[OsString]) -> io::Result<Identity> {
    let founders = rest.first().map_or(Ok(3), number)?;
    let replaces = rest.get(1).map(number).transpose()?;
    Identity::new(number(id)?, founders, replaces).map_err(io::Error::other)
}

fn number(argument: &OsString) -> io::Result<u32> {
    let text = argument.to_string_lossy();
    text.parse().map_err(|_| io::Error::other(format!("`{text}` is not a number of 32 bits")))
}
