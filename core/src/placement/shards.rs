//! Decides which hosts run the replicas of each shard.
//!
//! A shard is an ordinary Raft cluster. The `Assignment` is the *shard map*: a replicated state that lists
//! the hosts of each shard, and `plan` derives its next change. `Shards` of the runtimes starts and stops
//! the replicas. In this module, a host is identified by its address.
//!
//! # What it promises
//!
//! - A shard has one cluster. Only a `Replacement` that an operator has prepared changes it, and not
//!   while another host runs with its data.
//! - A shard removes a member only after three assigned hosts vote.
//! - The files of a member may be deleted only after its shard has reported the removal.
//! - Once the moves have ended, the numbers of replicas differ by at most one, if all disks have space.
//!
//! # How it works
//!
//! A move replaces one of the three hosts of a shard. The members of the shard then follow:
//!
//! ```text
//!  the host starts         the shard has        all assigned hosts vote,           the shard has
//!  an empty replica        promoted it          and this one is not assigned       removed it
//!  -----------> Joining -------------> Voter ---------------------------> Leaving -----------> (left)
//! ```
//!
//! A member never returns to an earlier `Stage`, and a shard never gives an ID to a second member. So
//! an `Observation` may arrive late or twice, and a host may act on an old shard map: a member that
//! had to leave once still has to. A host that gets a shard back joins it as a new member.
//!
//! # What it assumes
//!
//! Nobody else removes or demotes the members of a shard: the runtimes refuse such requests of operators. The
//! shard itself may replace a member that has lost its data.
//!
//! # What it leaves out
//!
//! Shards are not split, and all count the same, whatever their load. A silent host is never replaced
//! without an operator.

mod assignment;
mod leaders;
mod planner;
mod shard;

#[doc(hidden)]
pub use assignment::{Assignment, Command, Condition, Host, Refusal, Replacement, ReplicaCondition, Step};
#[doc(hidden)]
pub use planner::{Roster, plan};
#[doc(hidden)]
pub use shard::{Member, Move, Observation, Phase, Shard, Stage};

/// The most shards of one shard map.
pub const MAX_SHARDS: usize = 64;
/// The number of hosts that run a shard.
pub const REPLICAS: usize = 3;
