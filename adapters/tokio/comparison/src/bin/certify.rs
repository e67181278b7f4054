//! `certify DIRECTORY` makes an authority, and prints the directory of a certificate for nodes on loopback.

use quorate_tokio::tls::Authority;

fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let directory = std::env::args().nth(1).ok_or("name a directory")?;
    let certificates = Authority::open(directory, "comparison")?.issue_node("127.0.0.1")?;
    println!("{}", certificates.display());
    Ok(())
}
