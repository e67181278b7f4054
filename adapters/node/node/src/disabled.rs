//! Stand-ins for the methods of disabled features. No call of a stand-in compiles, and its error names the
//! feature. For a method that is only left out, rustc says "no method named".
#![allow(unused, reason = "each set of features needs other items")]

use std::future::Pending;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::replica::{ClientBuilder, ReplicaHandle, ReplicaKind, StateMachine};
use crate::shards::{ShardsBuilder, ShardsClientBuilder};
use crate::start::{Builder, NodeKind};
use crate::transactions::{Spawn, Transactions};

// No type implements these traits.

#[diagnostic::on_unimplemented(message = "enable the feature `tls` in Cargo.toml to call this method")]
pub trait Tls {}

#[diagnostic::on_unimplemented(message = "enable the feature `http` in Cargo.toml to call this method")]
pub trait Http {}

#[diagnostic::on_unimplemented(message = "enable the feature `backup` in Cargo.toml to call this method")]
pub trait Backup {}

#[diagnostic::on_unimplemented(message = "enable the feature `prometheus` in Cargo.toml to call this method")]
pub trait Prometheus {}

macro_rules! stand_in {
    ($feature:ident, fn $name:ident($($parameters:tt)*) -> $output:ty) => {
        #[doc(hidden)]
        pub fn $name($($parameters)*) -> $output
        where
            Self: $feature,
        {
            unreachable!("no type implements the trait")
        }
    };
}

impl<N: NodeKind> Builder<N> {
    #[cfg(not(feature = "tls"))]
    stand_in!(Tls, fn tls(self, _: impl Into<PathBuf>) -> Self);
}

impl<N: ReplicaKind> Builder<N> {
    #[cfg(not(feature = "http"))]
    stand_in!(Http, fn http(self, _: impl Into<String>) -> Self);
    #[cfg(not(feature = "backup"))]
    stand_in!(Backup, fn restore(self, _: impl AsRef<Path>, _: Option<&[u8; 32]>) -> Result<Self, Error>);
}

impl<S: StateMachine, R: Spawn> ShardsBuilder<S, R> {
    #[cfg(not(feature = "http"))]
    stand_in!(Http, fn http(self, _: impl Into<String>) -> Self);
}

impl<S, R> ClientBuilder<S, R> {
    #[cfg(not(feature = "tls"))]
    stand_in!(Tls, fn tls(self, _: impl Into<PathBuf>) -> Self);
}

impl<S, R> ShardsClientBuilder<S, R> {
    #[cfg(not(feature = "tls"))]
    stand_in!(Tls, fn tls(self, _: impl Into<PathBuf>) -> Self);
}

impl<S: StateMachine> ReplicaHandle<S> {
    #[cfg(not(feature = "backup"))]
    stand_in!(
        Backup,
        fn backup(&self, _: impl Into<PathBuf>, _: Option<&[u8; 32]>) -> Pending<Result<u64, Error>>
    );
    #[cfg(not(feature = "prometheus"))]
    stand_in!(Prometheus, fn metrics(&self) -> ());
}

impl<T, R> Transactions<T, R> {
    #[cfg(not(feature = "prometheus"))]
    stand_in!(Prometheus, fn metrics(&self) -> ());
}
