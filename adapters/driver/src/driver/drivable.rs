//! The interface between a driver and the node or the client that it runs.

use std::net::SocketAddr;
use std::{fmt, io};

use quorate::{Instant, WallTime};

use crate::network::ConnectionId;
use crate::node::{Action, Control, Done, Job, RawNode, Service, StopReason, Work};

/// A value without I/O that has connections, requests, jobs and a deadline: a [`RawNode`], which describes
/// each method, or a client of a cluster.
#[allow(missing_docs, reason = "`RawNode` has them")]
pub trait Drivable: fmt::Debug + Send + 'static {
    type Request: Send;
    type Control: Send;
    type Job: Work;

    fn set_time(&mut self, now: Instant, wall_time: WallTime);
    fn capacity(&self) -> usize;
    fn request(&mut self, request: Self::Request);
    /// Answers a request that has come after the end.
    fn refuse(request: Self::Request, reason: &StopReason);
    fn control(&mut self, control: Self::Control);
    fn on_done(&mut self, done: <Self::Job as Work>::Done);
    fn can_accept(&self) -> bool;
    fn on_accepted(&mut self, from: SocketAddr) -> ConnectionId;
    fn can_receive(&self, connection: ConnectionId) -> bool;
    fn on_received(&mut self, connection: ConnectionId, bytes: &[u8]);
    fn on_sent(&mut self, connection: ConnectionId, bytes: usize);
    fn on_disconnected(&mut self, connection: ConnectionId, error: io::Error);
    fn step(&mut self, read_clock: impl Fn() -> Instant) -> bool;
    fn unsent(&mut self, connection: ConnectionId) -> &[u8];
    fn poll(&mut self) -> Option<Action<Self::Job>>;
    fn deadline(&self) -> Option<Instant>;
    fn stop(&mut self, reason: StopReason);
}

macro_rules! forward {
    ($(fn $name:ident(&$($mut:ident)?; $($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $name(&$($mut)? self, $($argument: $type),*) $(-> $result)? {
            Self::$name(self, $($argument),*)
        }
    )*};
}

impl<S: Service> Drivable for RawNode<S> {
    type Request = S::Request;
    type Control = Control<S::Machine>;
    type Job = Job<S>;

    fn refuse(request: S::Request, reason: &StopReason) {
        S::refuse(request, reason);
    }

    forward! {
        fn set_time(&mut; now: Instant, wall_time: WallTime);
        fn capacity(&;) -> usize;
        fn request(&mut; request: S::Request);
        fn control(&mut; control: Self::Control);
        fn on_done(&mut; done: Done<S>);
        fn can_accept(&;) -> bool;
        fn on_accepted(&mut; from: SocketAddr) -> ConnectionId;
        fn can_receive(&; connection: ConnectionId) -> bool;
        fn on_received(&mut; connection: ConnectionId, bytes: &[u8]);
        fn on_sent(&mut; connection: ConnectionId, bytes: usize);
        fn on_disconnected(&mut; connection: ConnectionId, error: io::Error);
        fn step(&mut; read_clock: impl Fn() -> Instant) -> bool;
        fn unsent(&mut; connection: ConnectionId) -> &[u8];
        fn poll(&mut;) -> Option<Action<Job<S>>>;
        fn deadline(&;) -> Option<Instant>;
        fn stop(&mut; reason: StopReason);
    }
}
