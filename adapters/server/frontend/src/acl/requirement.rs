//! Records in the list of users that a cluster requires a login.
//!
//! The password of `--password-file` belongs to one process. The need for it belongs to the cluster, so that
//! a node without the password admits nobody as the default user. The first node with a password therefore
//! removes `nopass` from that user.
//!
//! A cluster that already serves gets its password node by node, and the clients of the other members must
//! not be locked out meanwhile. Each of those members gets an *exemption*, which ends when it first has a
//! password. `nopass` stays in the list until the last exemption ends, but holds only at exempt nodes.
//!
//! An exemption is stored as a user who is switched off, and whose name `ACL SETUSER` would refuse. The first
//! release can read such a list, and keeps the exemptions when it changes a user.

use super::{DEFAULT_RULES, DEFAULT_USER, StoredUsers, User};
use quorate::{ClusterId, NodeId};

const EXEMPTION_PREFIX: &str = "open node ";

/// The name under which the exemption of a node is stored. It includes the cluster, so that it exempts no
/// node of a restored cluster.
pub(super) fn exemption(cluster: ClusterId, node: NodeId) -> String {
    format!("{EXEMPTION_PREFIX}{} of {:016x}", node.get(), cluster.get())
}

pub(super) fn is_exemption(name: &str) -> bool {
    name.starts_with(EXEMPTION_PREFIX)
}

pub(super) fn has_exemptions(users: &StoredUsers) -> bool {
    users.keys().any(|name| is_exemption(name))
}

pub(super) fn remove_exemptions(users: &mut StoredUsers) {
    users.retain(|name, _| !is_exemption(name));
}

/// Requires a login at all nodes but those of `exempt`. A node whose exemption has ended gets no new one.
pub(super) fn require_login(users: &mut StoredUsers, exempt: &[String]) {
    let mut default = User::parse(users.get(DEFAULT_USER).map_or(DEFAULT_RULES, String::as_str));
    if !default.is_open {
        return;
    }

    if has_exemptions(users) {
        users.retain(|name, _| !is_exemption(name) || exempt.contains(name));
    } else {
        users.extend(exempt.iter().map(|name| (name.clone(), "off".to_owned())));
    }

    if !has_exemptions(users) {
        default.is_open = false;
        users.insert(DEFAULT_USER.to_owned(), default.rules());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> Vec<String> {
        ids.iter().map(|id| exemption(ClusterId::new(7), NodeId::new(*id))).collect()
    }

    #[test]
    fn exemptions_only_shrink_and_nopass_ends_with_the_last() {
        let mut users = StoredUsers::new();
        require_login(&mut users, &nodes(&[2, 3]));
        // Node 2 has a password now, and node 4 has joined.
        require_login(&mut users, &nodes(&[1, 3, 4]));
        assert_eq!(Vec::from_iter(users.keys().cloned()), nodes(&[3]));

        let closed = StoredUsers::from([(DEFAULT_USER.to_owned(), "on ~* &* +@all".to_owned())]);
        for others in [[1, 2, 4], [1, 2, 3]] {
            require_login(&mut users, &nodes(&others));
            assert_eq!(users, closed);
        }
    }
}
