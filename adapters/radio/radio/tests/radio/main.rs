//! Tests of the link and its authentication, through the public interface.

mod auth;
mod link;
mod properties;
