//! What the clients of both servers have in common.

use std::time::{Duration, Instant};

use load::{Arguments, Result};
use tokio::sync::Mutex;

/// A lease that outlasts a case, so that no client has to renew it.
pub const LEASE: Duration = Duration::from_hours(1);
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a connection for each caller, with the callers spread over the nodes. `connect` gets the number of
/// the caller and the address, and is repeated until the cluster serves.
pub async fn connect_all<T: 'static>(
    arguments: &Arguments,
    connect: impl AsyncFn(usize, &str) -> Result<T>,
) -> Result<&'static [Mutex<T>]> {
    let start = Instant::now();
    let mut connections = Vec::new();

    while connections.len() < arguments.callers {
        let caller = connections.len();
        match connect(caller, &arguments.addresses[caller % arguments.addresses.len()]).await {
            Ok(connection) => connections.push(Mutex::new(connection)),
            Err(error) if start.elapsed() > START_TIMEOUT => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    Ok(connections.leak())
}
