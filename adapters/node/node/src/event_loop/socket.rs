//! A connection of an event loop, which comes from its runtime or from the transport of the program.

use std::io;
use std::task::{Context, Poll};

use super::Io;
use super::transport::Channel;

pub(super) enum Socket<I: Io> {
    Tcp(I::Socket),
    Transport(Channel),
}

impl<I: Io> Socket<I> {
    pub(super) fn poll_read(
        &mut self,
        io: &mut I,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(socket) => io.poll_read(socket, context, into),
            Self::Transport(channel) => channel.poll_read(context, into),
        }
    }

    pub(super) fn poll_write(
        &mut self,
        io: &mut I,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(socket) => io.poll_write(socket, context, bytes),
            Self::Transport(channel) => channel.poll_write(context, bytes),
        }
    }

    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Tcp(_) => Poll::Ready(Ok(())),
            Self::Transport(channel) => channel.poll_flush(context),
        }
    }
}
