//! Assigns keys and locks to groups.

use quorate::GroupId;
use quorate::placement::Ring;
use quorate::space::Heap;

/// Maximum number of groups.
pub const GROUPS: u64 = 64;
/// Number of points of each group on the hash ring. With this many, the groups' shares of the keys differ by
/// less than 20%.
const POINTS_PER_GROUP: u32 = 1024;

type GroupRing =
    Ring<GroupId, Heap<0, 0>, { GROUPS as usize }, { GROUPS as usize * POINTS_PER_GROUP as usize }>;

/// Assigns each key and each lock name to one group by consistent hashing.
///
/// All nodes compute the same placement, and it never changes. As in Redis Cluster, only the hash tag of a
/// key counts if there is one: the text between `{` and the next `}`, unless it is empty. Keys with the same
/// tag are in one group.
///
/// ```
/// use quorate_frontend::Placement;
///
/// let placement = Placement::new(4);
/// let group = placement.group(b"account:{17}:balance");
/// assert_eq!(group, placement.group(b"account:{17}:limit"));
/// assert!(placement.groups().any(|candidate| candidate == group));
/// ```
#[derive(Clone, Debug)]
pub struct Placement {
    count: u64,
    ring: GroupRing,
}

impl Placement {
    /// A cluster with `count` groups.
    ///
    /// # Panics
    /// `count` is zero, or more than [`GROUPS`].
    #[must_use]
    pub fn new(count: u64) -> Self {
        assert!((1..=GROUPS).contains(&count), "from 1 to {GROUPS} groups");
        let ring = GroupRing::of((0..count).map(|group| (GroupId::new(group), POINTS_PER_GROUP)));
        Self { count, ring: ring.expect("the ring has capacity for all groups, and they are distinct") }
    }

    /// All groups, in order of their IDs.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..self.count).map(GroupId::new)
    }

    /// Number of groups.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// The group of a key or lock name.
    #[must_use]
    pub fn group(&self, key: &[u8]) -> GroupId {
        self.ring.owner_of(hash_tag(key))
    }
}

/// Position of a group in a list of all groups.
pub(crate) fn group_index(group: GroupId) -> usize {
    usize::try_from(group.get()).unwrap_or(usize::MAX)
}

/// The part of a key that is hashed.
fn hash_tag(key: &[u8]) -> &[u8] {
    let non_empty_tag = || {
        let (_, rest) = split(key, b'{')?;
        let (tag, _) = split(rest, b'}')?;
        (!tag.is_empty()).then_some(tag)
    };
    non_empty_tag().unwrap_or(key)
}

fn split(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let position = bytes.iter().position(|byte| *byte == separator)?;
    Some((bytes.get(..position)?, bytes.get(position + 1..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_tag_is_the_first_non_empty_braced_part() {
        for (key, part) in [
            ("plain", "plain"),
            ("{tag}", "tag"),
            ("before{tag}after", "tag"),
            ("{one}{two}", "one"),
            ("{{tag}}", "{tag"),
            ("{}tag", "{}tag"),
            ("{}{tag}", "{}{tag}"),
            ("}tag{", "}tag{"),
            ("{tag", "{tag"),
            ("", ""),
        ] {
            assert_eq!(hash_tag(key.as_bytes()), part.as_bytes(), "{key}");
        }
    }

    #[test]
    fn placement_of_keys_never_changes() {
        let placement = Placement::new(4);
        let groups = ["", "account:17", "lock:42", "{account:17}:limit"]
            .map(|key| placement.group(key.as_bytes()).get());
        assert_eq!(groups, [2, 1, 0, 1]);
    }

    #[test]
    fn keys_spread_evenly_over_groups() {
        for count in [1, 3, 4, 64] {
            let placement = Placement::new(count);
            let mut found = vec![0_u64; count as usize];
            for number in 0..count * 1_000 {
                let group = placement.group(format!("account:{number}").as_bytes());
                found[group.get() as usize] += 1;
            }

            let least = found.iter().min();
            let most = found.iter().max();
            assert!(least > Some(&700) && most < Some(&1_300), "{found:?}");
        }
    }
}
