//! Leader election: of all processes that run this example, only the current leader prints lines.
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
            // Read the clock before checking the leadership. If the process is paused in between, the printed
            // time is still within its leadership.
            let time = clock::now();
            if !leadership.holds() {
                break;
            }
            println!("{} {}", leadership.token(), time.as_secs_f64());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
