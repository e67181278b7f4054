//! Opens the ports of a node, so that other hosts reach it under its name.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::time::{Duration, Instant};

use socket2::SockRef;

use crate::event_loop::Runtime;
use crate::network::exposure::is_loopback;
use crate::network::handshake_slots::BACKLOG;
use crate::node::StartError;
use crate::output::{self, Priority};
use crate::problem::{Kind, Problems, incident};

/// How long a start waits for a port that is in use. The port of a stopped node may stay open briefly,
/// because a new child process holds a copy of each socket until it has loaded its program.
const BIND_TIMEOUT: Duration = Duration::from_millis(500);
/// Debian and Ubuntu map the host's own name to this address. It stands for whichever addresses the host has
/// in its networks, and other hosts resolve the name to one of those.
const THIS_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// Where a node listens.
#[derive(Debug)]
pub(crate) enum Listen {
    Address(String),
    Socket(TcpListener),
}

impl Listen {
    /// Returns a listener that does not block.
    pub(crate) fn open<R: Runtime>(self, port: Port) -> Result<Option<TcpListener>, StartError> {
        match self {
            Self::Socket(listener) => prepare(listener)
                .map(Some)
                .map_err(|source| StartError::Listen { address: "a socket".into(), source }),
            Self::Address(address) => {
                let open = || R::bind(&address)?.map(|listener| port.open(&address, listener)).transpose();
                open().map_err(|source| StartError::Listen { address, source })
            }
        }
    }
}

/// One of the ports of a node.
#[derive(Clone, Copy, Debug)]
pub struct Port {
    /// Who connects to the port, for the log.
    pub purpose: &'static str,
    /// The setting with which a user chooses another address.
    pub setting: &'static str,
    /// The reason why the node must not listen beyond loopback, such as "it has no password".
    pub refusal: Option<&'static str>,
}

impl Port {
    /// Completes a `listener` that was bound to `name`, and logs its address. If the name stands for this
    /// host, a port that may be public moves to all interfaces. This may block.
    ///
    /// # Errors
    /// The operating system cannot bind the port there.
    pub fn open(self, name: &str, mut listener: TcpListener) -> io::Result<TcpListener> {
        let Self { purpose, setting, refusal } = self;
        let asks_for_loopback =
            name.parse::<SocketAddr>().is_ok() || name.to_lowercase().contains("localhost");

        let mut bound = listener.local_addr()?;
        if bound.ip() == THIS_HOST && refusal.is_none() && !asks_for_loopback {
            drop(listener);
            listener = bind((Ipv4Addr::UNSPECIFIED, bound.port()))?;
            bound = listener.local_addr()?;
        }
        tracing::info!(address = name, "bound {bound} for {purpose}");

        if is_loopback(bound) && !asks_for_loopback {
            let listen = format!("set {setting} to 0.0.0.0:{}, or correct /etc/hosts", bound.port());
            let remedy = match refusal {
                None => format!("to serve them, {listen}"),
                Some(refusal) if bound.ip() == THIS_HOST => {
                    format!("the node stays on loopback while {refusal}")
                }
                Some(refusal) => format!("the node stays on loopback while {refusal}; then also {listen}"),
            };
            let warning = format!(
                "other hosts cannot reach {name}, because this host resolves that name to {bound}; {remedy}"
            );
            incident!(Problems::of_process(), Kind::LoopbackName, "{warning}");
            if output::lacks_logger() {
                output::print(format_args!("quorate: {warning}"), Priority::Normal);
            }
        }
        prepare(listener)
    }
}

/// Binds one of the addresses of a name, preferably one that other hosts can reach. While the address is in
/// use, retries for up to half a second.
///
/// # Errors
/// The name is unknown, or the operating system can bind none of its addresses.
pub fn bind(name: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let mut addresses = Vec::from_iter(name.to_socket_addrs()?);
    addresses.sort_by_key(|address| reach(*address));

    let began = Instant::now();
    loop {
        match TcpListener::bind(&*addresses) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && began.elapsed() < BIND_TIMEOUT => {
                std::thread::sleep(BIND_TIMEOUT / 100);
            }
            bound => return bound,
        }
    }
}

/// From where an address can be reached, the widest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    Network,
    Link,
    Host,
}

fn reach(address: SocketAddr) -> Reach {
    match address {
        _ if is_loopback(address) => Reach::Host,
        SocketAddr::V4(address) if address.ip().is_link_local() => Reach::Link,
        SocketAddr::V6(address) if address.ip().is_unicast_link_local() => Reach::Link,
        SocketAddr::V4(_) | SocketAddr::V6(_) => Reach::Network,
    }
}

fn prepare(listener: TcpListener) -> io::Result<TcpListener> {
    listener.set_nonblocking(true)?;
    lengthen_queue(&listener, 0);
    Ok(listener)
}

/// Lets the system queue a crowd of `connections` that the node has not accepted yet, and at least 2,048. The
/// system may have a lower limit.
pub fn lengthen_queue<'s>(listener: impl Into<SockRef<'s>>, connections: usize) {
    // An error is ignored, because the default length works too.
    let _ = listener.into().listen(i32::try_from(connections).unwrap_or(i32::MAX).max(BACKLOG));
}

// Other systems have only one loopback address.
#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_a_public_port_with_the_name_of_this_host_leaves_loopback() {
        for (name, resolved, may_be_public, bound) in [
            ("host1:0", "127.0.1.1:0", true, "0.0.0.0"),
            ("host1:0", "127.0.1.1:0", false, "127.0.1.1"),
            ("127.0.1.1:0", "127.0.1.1:0", true, "127.0.1.1"),
            ("localhost:0", "127.0.1.1:0", true, "127.0.1.1"),
            ("alias:0", "127.0.0.2:0", true, "127.0.0.2"),
        ] {
            let refusal = (!may_be_public).then_some("it has no certificates");
            let port = Port { purpose: "peers", setting: "`listen`", refusal };
            let listener = port.open(name, bind(resolved).expect("a port")).expect("a port");
            assert_eq!(listener.local_addr().expect("an address").ip().to_string(), bound, "{name}");
        }
    }

    #[test]
    fn loopback_is_the_last_choice_among_the_addresses_of_a_name() {
        let addresses = [Ipv4Addr::LOCALHOST, Ipv4Addr::UNSPECIFIED].map(|ip| SocketAddr::from((ip, 0)));
        let listener = bind(&addresses[..]).expect("a port");
        assert!(!is_loopback(listener.local_addr().expect("an address")));
    }
}
