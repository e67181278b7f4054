//! The errors of a gateway, and the likely cause of a timeout.

use crate::{CommandError, ConfigError, Port};
use quorate::ClusterId;
use quorate_radio::FrameSource;
use std::io;

/// The reason why a call has no result. The gateway remains usable after each error.
///
/// `Disconnected`, `Silent`, `WrongKey` and `WrongCluster` are timeouts with their likely cause. After them,
/// a command may have taken effect, as after [`CommandError::TimedOut`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The settings are invalid.
    #[error("{0}")]
    InvalidConfig(ConfigError),
    /// The operating system has no random numbers.
    #[error("cannot get random numbers: {0}; allow the call `getrandom`")]
    Random(io::Error),
    /// The port cannot be opened, or has failed and has not returned in time. The next call opens it again.
    #[error("cannot use {port}: {cause}; check {}", match .port {
        Port::Serial { .. } => "the cable of the bridge, and your permissions",
        Port::Udp { .. } => "the addresses and the network",
    })]
    Disconnected {
        /// The port of the gateway.
        port: Port,
        /// The last error of the operating system.
        cause: io::Error,
    },
    /// The port is open, but no board was heard.
    #[error("no board was heard: check that the boards run, and the bridge or their `peers`")]
    Silent,
    /// Boards of the cluster were heard, but none with the key of the gateway.
    #[error("the boards have another key: use the one with which they were built")]
    WrongKey,
    /// Only boards of other clusters were heard.
    #[error("the boards in range belong to cluster {heard}: check the cluster ID, and your boards")]
    WrongCluster {
        /// The ID of one of those clusters.
        heard: u64,
    },
    /// The cluster was heard. It has refused the request, or has not answered in time.
    #[error(transparent)]
    Request(#[from] CommandError),
}

/// The boards that a gateway has heard during one request.
#[derive(Default)]
pub(crate) struct Heard {
    has_cluster: bool,
    has_other_key: bool,
    last_other_cluster: Option<ClusterId>,
    /// A cluster that two successive foreign frames have named. Noise seldom does that.
    other_cluster: Option<ClusterId>,
}

impl Heard {
    pub fn on_frame(&mut self, source: FrameSource) {
        match source {
            FrameSource::Cluster => self.has_cluster = true,
            FrameSource::OtherKey => self.has_other_key = true,
            FrameSource::OtherCluster(cluster) => {
                if self.last_other_cluster == Some(cluster) {
                    self.other_cluster = Some(cluster);
                }
                self.last_other_cluster = Some(cluster);
            }
            FrameSource::Own | FrameSource::Noise => {}
        }
    }

    /// The error for a request that has ended with `timeout`.
    pub const fn explain(&self, timeout: CommandError) -> Error {
        if self.has_cluster {
            Error::Request(timeout)
        } else if self.has_other_key {
            Error::WrongKey
        } else if let Some(cluster) = self.other_cluster {
            Error::WrongCluster { heard: cluster.get() }
        } else {
            Error::Silent
        }
    }
}
