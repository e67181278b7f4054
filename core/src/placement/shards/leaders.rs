//! Spreads the preferred leaders over the hosts.
//!
//! A shard can be led only by its own hosts, so the busiest host may share no shard with the idlest.
//! The leaderships then shift along a path of hosts. The spread is optimal once no such path is left
//! (Harvey, Ladner, Lovász, Tamir: "Semi-matchings for bipartite graphs and load balancing", 2003).

use super::Shard;
use alloc::collections::{BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;

/// Returns a leader for each shard, starting from the present ones. `None` if a shard has no host.
pub(super) fn spread(shards: &[Shard]) -> Option<Vec<&str>> {
    let mut leaders = shards.iter().map(present_leader).collect::<Option<Vec<_>>>()?;

    // Each shift lowers the sum of the squares of the counts, so the loop ends.
    while let Some(path) = find_path(shards, &leaders) {
        for (number, successor) in path {
            *leaders.get_mut(number)? = successor;
        }
    }
    Some(leaders)
}

fn present_leader(shard: &Shard) -> Option<&str> {
    let preferred = shard.preferred_leader.as_ref().filter(|leader| shard.hosts.contains(*leader));
    preferred.or(shard.hosts.first()).map(String::as_str)
}

/// Shards with their new leaders.
type Path<'s> = Vec<(usize, &'s str)>;

fn find_path<'s>(shards: &'s [Shard], leaders: &[&'s str]) -> Option<Path<'s>> {
    BTreeSet::from_iter(leaders).into_iter().find_map(|start| path_from(start, shards, leaders))
}

/// Searches breadth first for a host that leads at least two shards fewer than `start`.
fn path_from<'s>(start: &'s str, shards: &'s [Shard], leaders: &[&'s str]) -> Option<Path<'s>> {
    let count = |host: &str| leaders.iter().filter(|leader| **leader == host).count();
    let mut reached = BTreeSet::from([start]);
    let mut queue = VecDeque::from([(start, Path::new())]);

    // Each host enters the queue once.
    while let Some((host, path)) = queue.pop_front() {
        if count(host) + 2 <= count(start) {
            return Some(path);
        }

        let led = shards.iter().enumerate().filter(|(number, _)| leaders.get(*number) == Some(&host));
        for (number, shard) in led {
            for successor in shard.hosts.iter().map(String::as_str) {
                let is_new = reached.insert(successor);
                if is_new {
                    queue.push_back((successor, [&path[..], &[(number, successor)]].concat()));
                }
            }
        }
    }
    None
}
