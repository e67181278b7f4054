//! Connections to peers: over TCP, or within the process.
//!
//! Each node dials every peer twice, once for each [`Lane`], and sends its messages over the connections that it
//! dialled. The peer sends nothing on them but its part of the handshake. `docs/wire.md` describes the bytes.

pub(crate) mod accept;
pub(crate) mod dial;
pub(crate) mod stream;

use std::io;
use std::net::TcpStream;
use std::thread::JoinHandle;
use std::time::Duration;

use quorate::NodeId;
use quorate_driver::sync::{Arc, Mutex, lock};
use quorate_driver::{
    Connections, Credential, Flush, Lane, Link, LinkTable, LocalNode, Metrics, Notify, PerLane, Sender,
    TrySendError,
};

use crate::loopback::Loopback;
use stream::{Connection, ReceivedFrames, Socket, Stream};

/// State that the threads of all connections of a node share.
pub(crate) struct Network {
    local: Arc<LocalNode>,
    /// Takes the place of sockets.
    loopback: Option<Loopback>,
    pub(crate) links: Arc<LinkTable<Route>>,
    /// Connections that peers have dialled.
    accepted: Connections<Connection>,
    frames: Sender<ReceivedFrames>,
    security: Security,
}

/// The certificates of a node, if it has any.
#[derive(Default)]
pub(crate) struct Security(
    #[cfg(feature = "tls")] pub(crate) Option<std::sync::Arc<quorate_driver::tls::Tls>>,
);

impl Security {
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only a certificate names a host"))]
    fn connect(&self, socket: Socket, address: &str) -> io::Result<Box<dyn Stream>> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.0 {
            return Ok(Box::new(tls.connect(socket, address)?));
        }
        Ok(Box::new(socket))
    }

    #[allow(clippy::type_complexity, reason = "a pair")]
    fn accept(&self, socket: Socket) -> io::Result<(Box<dyn Stream>, Option<Box<dyn Credential>>)> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.0 {
            return tls.accept(socket).map(|(stream, credential)| (Box::new(stream) as _, Some(credential)));
        }
        Ok((Box::new(socket), None))
    }
}

impl Network {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        loopback: Option<Loopback>,
        security: Security,
        frames: Sender<ReceivedFrames>,
    ) -> Self {
        loopback.iter().for_each(|loopback| loopback.register(local.address_id, frames.clone()));
        Self { local, loopback, links: Arc::default(), accepted: Connections::default(), frames, security }
    }

    /// Closes an accepted connection. Its thread ends, even if it waits for the machine.
    fn close(&self, connection: &Connection) {
        connection.close();
        self.frames.wake_senders();
    }
}

/// Sends the buffered frames of a link.
#[derive(Debug)]
pub(crate) enum Route {
    /// Wakes the threads of the sockets.
    Socket(Wakers),
    /// Puts the frames into the mailbox of the peer.
    Loopback(LoopbackLink),
}

/// Wakes the threads of a link.
#[derive(Debug, Default)]
pub(crate) struct Wakers {
    writers: PerLane<Notify>,
    /// Ends the delay before the next attempt to connect.
    dialer: Notify,
}

/// A link to a peer in this process.
#[derive(Debug)]
pub(crate) struct LoopbackLink {
    pub(crate) loopback: Loopback,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) metrics: Arc<Metrics>,
    /// Frames that did not fit into the mailbox of the peer. They are sent before later ones.
    pub(crate) held: Mutex<Option<ReceivedFrames>>,
}

impl Flush for Route {
    fn flush(&self, link: &Link<Self>) {
        match self {
            Self::Socket(Wakers { writers, .. }) => {
                for lane in Lane::ALL.into_iter().filter(|lane| !link.is_empty(*lane)) {
                    writers[lane].notify();
                }
            }
            Self::Loopback(loopback_link) => loopback_link.flush(link),
        }
    }
}

impl LoopbackLink {
    fn flush(&self, link: &Link<Route>) {
        let mut held = lock(&self.held);
        // First the held frames, then those in the link. Its lanes share a batch, so that neither starves the other.
        let in_link = std::iter::once_with(|| {
            let (mut frames, mut urgent) = (Vec::new(), Vec::new());
            link.take_frames(Lane::Data, &mut frames, &self.metrics);
            link.take_frames(Lane::Urgent, &mut urgent, &self.metrics);
            frames.append(&mut urgent);
            ReceivedFrames { from: self.from, frames, connection: None }
        });
        for batch in held.take().into_iter().chain(in_link).filter(|batch| !batch.frames.is_empty()) {
            match self.loopback.send(self.to, batch) {
                Ok(()) => {}
                // The next flush tries again. Until then, the limits of the link bound the buffered frames.
                Err(TrySendError::Full(batch)) => return *held = Some(batch),
                Err(TrySendError::Closed(_)) => self.metrics.dropped_unreachable.add(1),
            }
        }
    }
}

/// Sets the options of a connection. Errors are ignored, because the connection also works without them.
fn set_options(stream: &TcpStream, tcp_user_timeout: Duration) {
    let _ = stream.set_nodelay(true);
    // Without this timeout, TCP retries with growing delays, and reconnects minutes after a partition has
    // ended.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_user_timeout(Some(tcp_user_timeout));
    #[cfg(not(target_os = "linux"))]
    let _ = tcp_user_timeout;
}

/// Waits until threads have ended. A panic also ends a thread.
pub(crate) fn join_all(threads: impl IntoIterator<Item = JoinHandle<()>>) {
    for thread in threads {
        let _ = thread.join();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::ClusterId;
    use quorate::cluster::Members;
    use quorate_driver::{Limits, Receiver, mailbox};

    /// A link to a mailbox for `capacity` batches.
    fn loopback_link(capacity: usize) -> (Link<Route>, Receiver<ReceivedFrames>, Arc<Metrics>) {
        let (loopback, metrics) = (Loopback::default(), Arc::new(Metrics::default()));
        let (from, to) = (NodeId::new(1), NodeId::new(2));
        let (sender, frames) = mailbox(capacity, Arc::new(Notify::default()));
        loopback.register(to, sender);
        let (held, counted) = (Mutex::default(), Arc::clone(&metrics));
        let members = Members::Fixed { cluster: ClusterId::new(7), id: from, peers: [].into() };
        let route = Route::Loopback(LoopbackLink { loopback, from, to, metrics: counted, held });
        let link = Link::new(&LocalNode::new(&members, Limits::default()), to, "", route);
        link.set_connected(true);
        (link, frames, metrics)
    }

    fn send(link: &Link<Route>, byte: u8, metrics: &Metrics) {
        link.enqueue(Lane::Data, false, &Limits::default(), metrics, |buffer| {
            buffer.push(byte);
            Ok(())
        });
        link.flush();
    }

    fn sent_bytes(taken: &[ReceivedFrames]) -> Vec<u8> {
        taken.iter().map(|batch| batch.frames[4 + 25]).collect()
    }

    #[test]
    fn full_peer_receives_held_frames_later_in_order() {
        let (link, frames, metrics) = loopback_link(1);
        (0..3).for_each(|byte| send(&link, byte, &metrics));
        let mut taken = Vec::new();
        for _ in 0..3 {
            frames.recv_many(&mut taken, 1);
            link.flush();
        }
        assert_eq!((sent_bytes(&taken), metrics.read().frames_out), (vec![0, 1, 2], 3));
    }

    #[test]
    fn new_frames_follow_held_frames_to_a_full_peer() {
        let (link, frames, metrics) = loopback_link(2);
        (0..3).for_each(|byte| send(&link, byte, &metrics));
        let mut taken = Vec::new();
        frames.recv_many(&mut taken, 2);
        send(&link, 3, &metrics);
        frames.recv_many(&mut taken, 2);
        assert_eq!(sent_bytes(&taken), [0, 1, 2, 3]);
    }
}
