//! Measures the round trips from this node to its followers.

use quorate::raft::FollowerStatus;
use quorate::{GroupId, NodeId};
use quorate_driver::{Handle, Histogram, Service, StopReason};
use quorate_frontend::Machine;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::sleep;

/// Time between two samples. The round trips themselves come from heartbeats and reads.
const INTERVAL: Duration = Duration::from_secs(1);

/// The round trips to each member since the start of this node.
pub(crate) type RoundTrips = Arc<Mutex<BTreeMap<NodeId, Histogram>>>;

/// Records the latest round trip to each follower, in each group that this node leads. Returns when the node
/// stops.
pub(crate) async fn measure(node: Handle<impl Service<Machine = Machine>>, round_trips: RoundTrips) {
    let mut previous = BTreeMap::<_, FollowerStatus>::new();
    loop {
        let (members, followers) = match node.inspect(members_and_followers).await {
            Ok(sample) => sample,
            Err(StopReason::NotMember) => Default::default(),
            Err(_) => return,
        };

        {
            let mut round_trips = round_trips.lock().unwrap_or_else(PoisonError::into_inner);
            round_trips.retain(|id, _| members.contains(id));
            for (key, follower) in &followers {
                // An idle group sends no heartbeats, so its latest round trip may have been recorded already.
                let is_new = previous.get(key).is_none_or(|previous| previous.round != follower.round);
                if is_new && let Some(time) = follower.round_trip {
                    round_trips.entry(follower.id).or_default().record(time);
                }
            }
        }

        previous = followers;
        sleep(INTERVAL).await;
    }
}

/// The members of all groups, and the followers in those that this node leads.
fn members_and_followers(
    machine: &Machine,
) -> (BTreeSet<NodeId>, BTreeMap<(GroupId, NodeId), FollowerStatus>) {
    let mut members = BTreeSet::new();
    let mut followers = BTreeMap::new();
    for (id, group) in [(GroupId::default(), machine)] {
        members.extend(group.members().iter().map(|member| member.id));
        followers.extend(group.followers().map(|follower| ((id, follower.id), follower)));
    }
    (members, followers)
}
