//! The interface between an event loop and the node or the client that it runs.

use std::net::SocketAddr;
use std::{fmt, io};

use quorate::{Instant, WallTime};

use crate::network::ConnectionId;
use crate::node::{Action, Control, Done, Job, RawNode, Service, StopReason, Work};

/// A value without I/O that has connections, requests, jobs and a deadline. It is either a node or the client
/// of a cluster. A runtime only passes it on: the methods are for the [`EventLoop`](crate::EventLoop).
#[allow(missing_docs, reason = "`RawNode` documents each method")]
pub trait Drivable: fmt::Debug + Send + 'static {
    type Request: Send;
    type Control: Send;
    type Job: Work;

    fn set_time(&mut self, now: Instant, wall_time: WallTime);
    fn capacity(&self) -> usize;
    fn request(&mut self, request: Self::Request);
    /// Answers a request that was still in the inbox when the event loop ended.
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

impl<S: Service> Drivable for RawNode<S> {
    type Request = S::Request;
    type Control = Control<S::Machine>;
    type Job = Job<S>;

    fn set_time(&mut self, now: Instant, wall_time: WallTime) {
        Self::set_time(self, now, wall_time);
    }

    fn capacity(&self) -> usize {
        Self::capacity(self)
    }

    fn request(&mut self, request: S::Request) {
        Self::request(self, request);
    }

    fn refuse(request: S::Request, reason: &StopReason) {
        S::refuse(request, reason);
    }

    fn control(&mut self, control: Self::Control) {
        Self::control(self, control);
    }

    fn on_done(&mut self, done: Done<S>) {
        Self::on_done(self, done);
    }

    fn can_accept(&self) -> bool {
        Self::can_accept(self)
    }

    fn on_accepted(&mut self, from: SocketAddr) -> ConnectionId {
        Self::on_accepted(self, from)
    }

    fn can_receive(&self, connection: ConnectionId) -> bool {
        Self::can_receive(self, connection)
    }

    fn on_received(&mut self, connection: ConnectionId, bytes: &[u8]) {
        Self::on_received(self, connection, bytes);
    }

    fn on_sent(&mut self, connection: ConnectionId, bytes: usize) {
        Self::on_sent(self, connection, bytes);
    }

    fn on_disconnected(&mut self, connection: ConnectionId, error: io::Error) {
        Self::on_disconnected(self, connection, error);
    }

    fn step(&mut self, read_clock: impl Fn() -> Instant) -> bool {
        Self::step(self, read_clock)
    }

    fn unsent(&mut self, connection: ConnectionId) -> &[u8] {
        Self::unsent(self, connection)
    }

    fn poll(&mut self) -> Option<Action<Job<S>>> {
        Self::poll(self)
    }

    fn deadline(&self) -> Option<Instant> {
        Self::deadline(self)
    }

    fn stop(&mut self, reason: StopReason) {
        Self::stop(self, reason);
    }
}
