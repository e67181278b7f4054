//! Two-phase commit between the databases of several nodes.

mod check;
mod resource;

pub use check::check_resource;
pub use resource::{Refusal, Resource, ResourceError};
