//! A DNS cache, so that slow name lookups do not use up the time limits of requests.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Time in which a healthy name server answers.
pub(crate) const FAST_LOOKUP: Duration = Duration::from_millis(50);
/// Time limit for the first answer. The system waits 5 s for each name server that is down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Remembers the addresses of each name, so a slow name server delays only the first connection. Clones
/// share the addresses.
#[derive(Clone, Debug, Default)]
pub struct Resolver(Arc<Mutex<BTreeMap<String, watch::Sender<Lookup>>>>);

#[derive(Debug, Default)]
struct Lookup {
    is_running: bool,
    addresses: Vec<SocketAddr>,
    error: Option<io::Error>,
}

impl Resolver {
    /// Looks up `HOST:PORT`. Returns the previous addresses if the name server is slow or fails.
    ///
    /// # Errors
    /// The name has never been found, and this lookup fails or takes 30 s.
    pub async fn look_up(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }

        let mut lookup = self.start(name.to_owned());
        let limit = if lookup.borrow().addresses.is_empty() { LOOKUP_TIMEOUT } else { FAST_LOOKUP };
        drop(timeout(limit, lookup.wait_for(|lookup| !lookup.is_running)).await);

        let Lookup { addresses, error, .. } = &*lookup.borrow();
        if !addresses.is_empty() {
            return Ok(addresses.clone());
        }
        match error {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Err(io::Error::new(io::ErrorKind::TimedOut, "the name server does not answer")),
        }
    }

    /// Starts a lookup, unless one is running. The lookup continues even if its caller is cancelled.
    fn start(&self, name: String) -> watch::Receiver<Lookup> {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let sender = names.entry(name.clone()).or_default().clone();
        let receiver = sender.subscribe();

        let must_start = sender.send_if_modified(|lookup| {
            let was_idle = !lookup.is_running;
            lookup.is_running = true;
            was_idle
        });
        if must_start {
            tokio::task::spawn_blocking(move || {
                let resolved = name.to_socket_addrs();
                sender.send_modify(|lookup| {
                    match resolved {
                        Ok(addresses) => {
                            lookup.addresses = addresses.collect();
                            lookup.error = None;
                        }
                        Err(error) => lookup.error = Some(error),
                    }
                    lookup.is_running = false;
                });
            });
        }
        receiver
    }
}

impl redis::io::AsyncDNSResolver for Resolver {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        host: &'b str,
        port: u16,
    ) -> redis::RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(async move {
            let addresses = self.look_up(&format!("{host}:{port}")).await?;
            Ok(Box::new(addresses.into_iter()) as _)
        })
    }
}
