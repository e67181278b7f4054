//! Works while it leads: of all processes that run this, one prints lines at a time.
//!
//! ```text
//! leader HOST:PORT,... NAME [SECONDS]
//! ```

use quorate_server_client::{Client, clock};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [nodes, name, ttl @ ..] = &arguments[..] else {
        return Err("usage: leader HOST:PORT,... NAME [SECONDS]".into());
    };
    let ttl = ttl.first().map_or(Ok(15.0), |seconds| seconds.parse())?;
    let client = Client::connect(nodes.split(',')).await?.with_ttl(Duration::from_secs_f64(ttl));
    loop {
        let leadership = client.campaign(name, format!("process {}", std::process::id())).await?;
        loop {
            // Read before the check: a pause between them makes the time too early, and not too late.
            let at = clock::now();
            if !leadership.holds() {
                break;
            }
            println!("{} {}", leadership.token(), at.as_secs_f64());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
