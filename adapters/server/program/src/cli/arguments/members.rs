//! How a command line names the members of a cluster.
//!
//! A cluster assigns IDs in the order in which nodes join, and never reuses one. An ID therefore says nothing
//! about the host, and a command that changes a member takes its address.

use super::peer_address;
use crate::cli::input::host_port;
use quorate::NodeId;
use quorate_node::admin::NodeMembership;
use quorate_node::input::is_socket_spelling;
use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// A member, as an operator has named it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MemberName {
    /// `HOST:PORT`: the address for peers or for clients.
    Address(String),
    /// `ID@HOST:PORT`, for a member that shares its address with its replacement.
    Exact(NodeId, String),
    /// A bare number. It is parsed only so that the refusal can name the address to use.
    Number(NodeId),
}

impl FromStr for MemberName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A member is named as the cluster has stored it.
        let stored =
            |text: &str| if is_socket_spelling(text) { Ok(text.to_owned()) } else { host_port(text) };
        if let Some((number, address)) = text.split_once('@') {
            return Ok(Self::Exact(id(number)?, stored(address)?));
        }
        id(text).map(Self::Number).or_else(|_| stored(text).map(Self::Address))
    }
}

impl MemberName {
    /// Finds the one node that has this name. A removed node is found only if no member has its address, so
    /// that the cluster can answer a repeated command.
    pub(crate) fn find<'n>(&self, nodes: &'n [NodeMembership]) -> Result<&'n NodeMembership, String> {
        let members = || nodes.iter().filter(|node| !node.removed);
        let choices = Vec::from_iter(members().map(|node| node.peer_address.as_str())).join(", ");

        let (id, address) = match self {
            Self::Address(address) => (None, address),
            Self::Exact(id, address) => (Some(id.get()), address),
            Self::Number(id) => {
                let id = id.get();
                let remedy = match members().find(|node| node.id == id) {
                    Some(node) => format!("the member with the ID {id} is {}", node.peer_address),
                    None => format!("node {id} is not a member, and the members are {choices}"),
                };
                return Err(format!("name the member by its address, and not by a number: {remedy}"));
            }
        };

        let is_named = |node: &&NodeMembership| {
            let mut addresses = node.address.iter().chain([&node.peer_address]);
            addresses.any(|known| known.eq_ignore_ascii_case(address)) && id.is_none_or(|id| id == node.id)
        };
        match Vec::from_iter(members().filter(is_named))[..] {
            [member] => Ok(member),
            [] => nodes.iter().filter(is_named).max_by_key(|node| node.id).ok_or_else(|| {
                let id = id.map(|id| format!("{id}@")).unwrap_or_default();
                format!("{id}{address} is not a member; name one of {choices}")
            }),
            ref several => {
                let names = several.iter().map(|node| format!("{}@{address} ({})", node.id, node.state));
                Err(format!("several members have that address; name {}", Vec::from_iter(names).join(" or ")))
            }
        }
    }
}

/// The peer addresses of `--cluster`. An entry may have a number, as in `1=HOST:PORT`, for `--id`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterMembers(Vec<(Option<NodeId>, String)>);

impl FromStr for ClusterMembers {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut entries = Vec::new();
        for entry in text.split(',') {
            let (number, address) = match entry.split_once('=') {
                Some((number, address)) => (Some(id(number)?), address),
                None => (None, entry),
            };
            let address = peer_address(address)?;

            if entries.iter().any(|(_, listed)| *listed == address) {
                return Err(format!("{address} is listed twice; give each node its own address"));
            }
            if let Some(id) = number
                && entries.iter().any(|(listed, _)| *listed == number)
            {
                return Err(format!("node {} is listed twice", id.get()));
            }
            entries.push((number, address));
        }

        let max_members = quorate_frontend::MAX_MEMBERS;
        if entries.len() > max_members {
            return Err(format!("{} nodes are too many; a cluster has at most {max_members}", entries.len()));
        }
        entries.sort_by_key(|(number, _)| *number);
        Ok(Self(entries))
    }
}

impl ClusterMembers {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(_, address)| address)
    }

    /// The entry of this node, which `--peer-address` or `--id` selects.
    pub(crate) fn own_address(
        &self,
        address: Option<&String>,
        id: Option<NodeId>,
    ) -> Result<&String, String> {
        match (address, id) {
            (Some(address), None) => self.addresses().find(|listed| *listed == address).ok_or_else(|| {
                format!("--peer-address {address} is not listed in --cluster; spell it as the list does")
            }),
            (None, Some(id)) => {
                let entry = self.0.iter().find(|(number, _)| *number == Some(id));
                entry.map(|(_, address)| address).ok_or_else(|| {
                    format!("--id {} is not listed in --cluster; use --peer-address instead", id.get())
                })
            }
            (None, None) => Err("--cluster needs --peer-address, the entry of this node in that list".into()),
            (Some(_), Some(_)) => Err("--peer-address names this node already; leave out --id".into()),
        }
    }
}

pub(super) fn id(number: &str) -> Result<NodeId, String> {
    match number.trim().parse() {
        Ok(number @ 1..) => Ok(NodeId::new(number)),
        Ok(0) | Err(_) => Err(format!("'{number}' is not a node ID; IDs are integers from 1")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finds a name in a cluster in which node 5 is replacing node 2, and node 4 has replaced node 1.
    fn find(name: &str) -> Result<u64, String> {
        let nodes = [(1, "a", true), (2, "b", false), (3, "c", true), (4, "a", false), (5, "b", false)];
        let nodes = nodes.map(|(id, host, removed)| NodeMembership {
            id,
            state: "member".into(),
            leadership: "normal".into(),
            address: Some(format!("{host}:7411")),
            peer_address: format!("{host}:7511"),
            removed,
            spare: false,
            votes: !removed,
            reachable: true,
        });
        name.parse::<MemberName>()?.find(&nodes).map(|node| node.id)
    }

    #[test]
    fn member_is_found_by_either_address() {
        for (name, id) in [("a:7511", 4), ("A:7411", 4), ("1@a:7511", 1), ("5@b:7511", 5), ("c:7511", 3)] {
            assert_eq!(find(name), Ok(id), "{name}");
        }
    }

    #[test]
    fn refusal_names_the_address_to_use() {
        for (name, remedy) in [
            ("4", "the member with the ID 4 is a:7511"),
            ("3", "node 3 is not a member, and the members are b:7511, a:7511"),
            ("b:7511", "name 2@b:7511 (member) or 5@b:7511 (member)"),
            ("2@a:7511", "2@a:7511 is not a member"),
            ("d:7511", "name one of b:7511, a:7511"),
        ] {
            let error = find(name).expect_err(name);
            assert!(error.contains(remedy), "{error}");
        }
    }

    #[test]
    fn own_entry_is_selected_by_address_or_number() {
        let own = "[::1]:2".to_owned();
        for list in ["a:1, [::1]:2", "2 = [::1]:2, 1=a:1"] {
            let cluster = list.parse::<ClusterMembers>().expect("a list");
            assert_eq!(Vec::from_iter(cluster.addresses()), ["a:1", "[::1]:2"]);
            assert_eq!(cluster.own_address(Some(&own), None), Ok(&own));
            assert_eq!(cluster.own_address(None, Some(NodeId::new(2))).is_ok(), list.contains('='));
            assert!(cluster.own_address(Some(&"b:1".to_owned()), None).is_err());
            assert!(cluster.own_address(None, None).is_err());
        }
    }

    #[test]
    fn cluster_list_rejects_malformed_and_duplicate_nodes() {
        for (text, reason) in [
            ("", "HOST:PORT"),
            ("1", "HOST:PORT"),
            ("1=a", "HOST:PORT"),
            ("1=a:0", "'a:0'"),
            ("0.0.0.0:1", "other nodes cannot reach '0.0.0.0:1'; name this host"),
            ("0=a:1", "'0' is not a node ID; IDs are integers from 1"),
            ("x=a:1", "'x' is not a node ID; IDs are integers from 1"),
            ("1=a:1,1=b:1", "node 1 is listed twice"),
            ("a:1,a:1", "a:1 is listed twice"),
        ] {
            let error = text.parse::<ClusterMembers>().expect_err(text);
            assert!(error.contains(reason), "{error}");
        }
    }
}
