//! Nodes that restart, lose their data and meet other clusters.

use super::*;
use crate::handshake::{Handshake, HandshakeError, Next};
use crate::identity::Identity;
use crate::lane::Lane;
use crate::storage::{MemoryDisk, Storage};
use quorate::{ClusterId, Rng};
use std::sync::Arc;

/// Nodes that connect, and disconnect after the handshake.
struct Cluster {
    size: u64,
    disks: BTreeMap<u64, MemoryDisk>,
    running: BTreeMap<u64, Arc<Lineage>>,
}

impl Cluster {
    fn new(size: u64) -> Self {
        let disks = (1..=size).map(|id| (id, MemoryDisk::default())).collect();
        Self { size, disks, running: BTreeMap::new() }
    }

    fn start(&mut self, id: u64) {
        let peers = (1..=self.size).filter(|peer| *peer != id).map(NodeId::new);
        let file = self.disks[&id].open().lineage();
        self.running.insert(id, Arc::new(Lineage::begin(file, peers, false, None).expect("the disk works")));
    }

    fn kill(&mut self, id: u64) {
        self.running.remove(&id);
    }

    fn identity(&self, id: u64) -> Identity {
        Identity { cluster: ClusterId::new(7), id: NodeId::new(id) }
    }

    /// Node `from` dials node `to`. Returns the results of `from` and `to`.
    fn dial(&self, from: u64, to: u64) -> (Result<Next, HandshakeError>, Result<Next, HandshakeError>) {
        let (from_lineage, to_lineage) = (&self.running[&from], &self.running[&to]);
        let (from, to) = (self.identity(from), self.identity(to));
        let (mut dialler, mut dialled) = Handshake::dial(from, to.id, Lane::Data, Arc::clone(from_lineage));
        // Nodes that join later are not in the settings of the others.
        let known_peers = (1..=self.size).map(NodeId::new).collect();
        let (mut acceptor, mut accepted) = Handshake::accept(to, known_peers, Arc::clone(to_lineage));
        let (mut to_acceptor, mut to_dialler) = (dialled.send.clone(), Vec::new());
        // Each end sends three messages at most.
        for _ in 0..4 {
            while let Ok(Next::Read(length)) = accepted.next
                && length <= to_acceptor.len()
            {
                accepted = acceptor.on_read(&to_acceptor.drain(..length).collect::<Vec<_>>());
                to_dialler.extend_from_slice(&accepted.send);
            }
            while let Ok(Next::Read(length)) = dialled.next
                && length <= to_dialler.len()
            {
                dialled = dialler.on_read(&to_dialler.drain(..length).collect::<Vec<_>>());
                to_acceptor.extend_from_slice(&dialled.send);
            }
        }
        (dialled.next, accepted.next)
    }

    /// Starts a node at another address.
    fn start_at(&mut self, id: u64, address: &str) {
        self.start(id);
        let addresses = Addresses { peers: address.to_owned(), ..Addresses::default() };
        self.running[&id].set_addresses(addresses);
    }

    /// The address of a node, as another one knows it.
    fn address(&self, id: u64, known_to: u64) -> String {
        self.running[&known_to].peer_addresses()[&NodeId::new(id)].peers.clone()
    }

    /// Returns `true` if node `to` handles messages of node `from`.
    fn hears(&self, to: u64, from: u64) -> bool {
        matches!(self.dial(from, to), (Ok(Next::Connected(..)), Ok(Next::Connected(..))))
    }

    fn meet_all(&self) {
        for from in self.running.keys() {
            self.running.keys().filter(|to| *to != from).for_each(|to| drop(self.dial(*from, *to)));
        }
    }

    fn formed(size: u64) -> Self {
        let mut cluster = Self::new(size);
        (1..=size).for_each(|id| cluster.start(id));
        cluster.meet_all();
        cluster.meet_all();
        cluster
    }
}

#[test]
fn new_cluster_starts_once_all_nodes_have_met() {
    let mut cluster = Cluster::new(3);
    cluster.start(1);
    cluster.start(2);
    cluster.meet_all();
    assert!(
        matches!(cluster.dial(1, 2), (Err(HandshakeError::WaitingFor(missing)), Err(HandshakeError::PeerIsNew(_)))
        if missing == [NodeId::new(3)])
    );
    cluster.start(3);
    cluster.meet_all();
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        assert!(cluster.hears(to, from), "{from} to {to}");
    }
}

#[test]
fn nodes_emptied_while_a_new_cluster_forms_agree_on_its_key() {
    let (mut rng, mut formed) = (Rng::new(1), 0);
    for _ in 0..300 {
        let mut cluster = Cluster::new(4);
        (1..=4).for_each(|id| cluster.start(id));
        for _ in 0..rng.below(20) {
            match [1, 1].map(|first| first + rng.below(4)) {
                [from, to] if from != to => drop(cluster.dial(from, to)),
                [emptied, _] => {
                    cluster.disks.insert(emptied, MemoryDisk::default());
                    cluster.start(emptied);
                }
            }
        }
        (0..4).for_each(|_| cluster.meet_all());
        let mut nodes = cluster.running.values();
        if nodes.clone().all(|node| node.data_lost().is_none()) {
            let key = cluster.running[&1].cluster();
            assert!(nodes.all(|node| node.cluster() == key && node.waiting_for().is_empty()));
            formed += 1;
        }
    }
    assert!(formed > 100, "only {formed} clusters formed without a loss");
}

#[test]
fn member_that_is_not_known_yet_is_heard_if_it_has_the_key_of_the_cluster() {
    let mut cluster = Cluster::formed(3);
    let begin = |key| {
        let file = MemoryDisk::default().open().lineage();
        let lineage = Lineage::begin(file, [], false, Some(key)).expect("the disk works");
        let addresses = Addresses { peers: "host:7511".to_owned(), ..Addresses::default() };
        lineage.set_addresses(addresses);
        Arc::new(lineage)
    };
    cluster.running.insert(4, begin(cluster.running[&1].cluster()));
    cluster.running.insert(5, begin(ClusterKey::random()));
    assert!(cluster.hears(1, 4));
    let met = cluster.running[&1].peer_addresses();
    assert_eq!(met[&NodeId::new(4)].peers, "host:7511");
    let (dialler, acceptor) = cluster.dial(5, 1);
    assert!(matches!(dialler, Err(HandshakeError::OtherCluster(_))), "{dialler:?}");
    assert!(matches!(acceptor, Err(HandshakeError::UnknownPeer(node)) if node.get() == 5), "{acceptor:?}");
    assert!(!cluster.running[&1].peer_addresses().contains_key(&NodeId::new(5)));
}

#[test]
fn emptied_node_hears_from_a_member_that_joined_later() {
    let mut cluster = Cluster::formed(3);
    let key = cluster.running[&1].cluster();
    let file = MemoryDisk::default().open().lineage();
    let joined = Lineage::begin(file, [], false, Some(key)).expect("the disk works");
    cluster.running.insert(4, Arc::new(joined));
    assert!(cluster.hears(4, 1));
    cluster.disks.insert(1, MemoryDisk::default());
    cluster.start(1);
    let (_, acceptor) = cluster.dial(4, 1);
    assert!(matches!(acceptor, Err(HandshakeError::DataLost { known_to }) if known_to.get() == 4));
}

#[test]
fn peer_learns_from_a_rejection_that_it_has_lost_data() {
    let cluster = Cluster::formed(3);
    assert!(cluster.running[&1].reject(NodeId::new(3)).expect("the disk works"));
    assert!(!cluster.running[&1].reject(NodeId::new(3)).expect("the disk works"));
    let (_, acceptor) = cluster.dial(1, 3);
    assert!(matches!(acceptor, Err(HandshakeError::DataLost { known_to }) if known_to.get() == 1));
    assert!(!cluster.hears(2, 3));
}

#[test]
fn first_node_of_a_cluster_learns_from_later_ones_that_it_has_lost_data() {
    let mut cluster = Cluster::formed(1);
    let key = cluster.running[&1].cluster();
    let joined = Lineage::begin(MemoryDisk::default().open().lineage(), [], false, Some(key));
    cluster.running.insert(2, Arc::new(joined.expect("the disk works")));
    assert!(cluster.hears(2, 1));
    for is_founding in [true, false] {
        cluster.disks.insert(1, MemoryDisk::default());
        cluster.start(1);
        cluster.running[&1].set_founding(is_founding);
        let (_, acceptor) = cluster.dial(2, 1);
        assert_eq!(matches!(acceptor, Err(HandshakeError::DataLost { .. })), is_founding, "{acceptor:?}");
    }
}

#[test]
fn introduction_delayed_by_a_restart_is_rejected() {
    let mut cluster = Cluster::formed(2);
    let (one, two) = (cluster.identity(1), cluster.identity(2));
    let (mut acceptor, _) = Handshake::accept(two, vec![one.id], Arc::clone(&cluster.running[&2]));
    let (mut dialler, hello) = Handshake::dial(one, two.id, Lane::Data, Arc::clone(&cluster.running[&1]));
    let reply = acceptor.on_read(&hello.send).send;
    dialler.on_read(&reply[..33]);
    let delayed = dialler.on_read(&reply[33..]).send;
    cluster.kill(1);
    let copy = cluster.disks[&1].copy();
    cluster.start_at(1, "new:1");
    assert!(cluster.hears(2, 1));
    let refused = acceptor.on_read(&delayed).next;
    assert!(matches!(refused, Err(HandshakeError::PeerRestarted(_))), "{refused:?}");
    assert_eq!(cluster.address(1, 2), "new:1");
    // Otherwise node 2 would forget the second incarnation, and accept a copy from before it.
    cluster.disks.insert(1, copy);
    cluster.start(1);
    assert!(!cluster.hears(2, 1));
}

#[test]
fn restarted_node_is_heard_at_once_with_one_peer_down() {
    let mut cluster = Cluster::formed(3);
    cluster.kill(1);
    cluster.kill(3);
    cluster.start(3);
    assert!(cluster.hears(2, 3) && cluster.hears(3, 2));
}

#[test]
fn emptied_directory_is_refused_in_both_directions() {
    for dials in [(3, 1), (1, 3)] {
        let mut cluster = Cluster::formed(3);
        cluster.kill(3);
        cluster.disks.insert(3, MemoryDisk::default());
        cluster.start(3);
        let (dialler, acceptor) = cluster.dial(dials.0, dials.1);
        let (at_3, at_1) = if dials.0 == 3 { (dialler, acceptor) } else { (acceptor, dialler) };
        assert!(
            matches!(at_3, Err(HandshakeError::DataLost { known_to }) if known_to == NodeId::new(1)),
            "{at_3:?}"
        );
        assert!(matches!(at_1, Err(HandshakeError::PeerLostData(_))), "{at_1:?}");
        assert_eq!(cluster.running[&1].lost_peers(), [NodeId::new(3)]);
        cluster.start(3);
        assert!(!cluster.hears(1, 3) && !cluster.hears(2, 3), "a restart does not help");
    }
}

#[test]
fn outdated_copy_of_a_directory_is_refused() {
    let mut cluster = Cluster::formed(3);
    cluster.kill(3);
    let copy = cluster.disks[&3].copy();
    cluster.start_at(3, "new:1");
    assert!(cluster.hears(1, 3) && cluster.hears(3, 2));
    cluster.kill(3);
    cluster.disks.insert(3, copy);
    // The copy now lists as many incarnations as the directory that it replaces.
    cluster.start_at(3, "old:1");
    assert!(!cluster.hears(1, 3) && !cluster.hears(3, 1));
    cluster.start_at(3, "old:1");
    assert!(!cluster.hears(3, 2) && !cluster.hears(2, 3));
    assert_eq!([1, 2].map(|peer| cluster.address(3, peer)), ["new:1"; 2], "the live node is there");
    assert_eq!(cluster.running[&3].data_lost(), Some(NodeId::new(1)));
    cluster.start(3);
    assert_eq!(cluster.running[&3].data_lost(), Some(NodeId::new(1)), "the loss stays recorded");
}

#[test]
fn nodes_of_different_clusters_ignore_each_other() {
    let (one, mut other) = (Cluster::formed(3), Cluster::formed(3));
    let key = one.running[&1].cluster();
    assert!(one.running.values().all(|lineage| lineage.cluster() == key));
    assert_ne!(key, other.running[&1].cluster());
    // Node 1 of the other cluster has a wrong address for its peers.
    other.running.extend([2, 3].map(|id| (id, Arc::clone(&one.running[&id]))));
    for (from, to) in [(1, 2), (2, 1), (1, 3)] {
        let (dialler, acceptor) = other.dial(from, to);
        assert!(matches!(dialler, Err(HandshakeError::OtherCluster(_))), "{dialler:?}");
        assert!(matches!(acceptor, Err(HandshakeError::OtherCluster(_))), "{acceptor:?}");
    }
    assert!(other.running.values().all(|lineage| lineage.data_lost().is_none()));
}

#[test]
fn removed_node_learns_of_it_from_any_member() {
    let cluster = Cluster::formed(3);
    cluster.running[&1].set_removed_peers([NodeId::new(3)]);
    let (at_3, at_1) = cluster.dial(3, 1);
    assert!(matches!(at_3, Err(HandshakeError::Removed)), "{at_3:?}");
    assert!(matches!(at_1, Err(HandshakeError::PeerRemoved(_))), "{at_1:?}");
    assert!(cluster.hears(2, 3));
}

#[test]
fn emptied_node_learns_where_its_peers_serve_clients() {
    for dials in [(3, 1), (1, 3)] {
        let mut cluster = Cluster::formed(3);
        let addresses = Addresses { clients: "host:7411".to_owned(), ..Addresses::default() };
        cluster.running[&1].set_addresses(addresses.clone());
        cluster.disks.insert(3, MemoryDisk::default());
        cluster.start(3);
        let _ = cluster.dial(dials.0, dials.1);
        assert_eq!(cluster.running[&3].peer_addresses()[&NodeId::new(1)], addresses);
    }
}

#[test]
fn emptied_majority_does_not_start_over_without_the_node_that_has_the_data() {
    let mut cluster = Cluster::formed(3);
    for id in [2, 3] {
        cluster.disks.insert(id, MemoryDisk::default());
        cluster.start(id);
    }
    let intact = cluster.running.remove(&1).expect("the node runs");
    cluster.meet_all();
    assert!(!cluster.hears(2, 3) && !cluster.hears(3, 2));
    cluster.running.insert(1, intact);
    cluster.meet_all();
    assert_eq!(cluster.running[&1].lost_peers(), [NodeId::new(2), NodeId::new(3)]);
    assert!(!cluster.hears(2, 3) && !cluster.hears(3, 2));
}

#[test]
fn slow_disk_delays_changes_only() {
    let disk = MemoryDisk::default();
    let lineage =
        Lineage::begin(disk.open().lineage(), [NodeId::new(2)], false, None).expect("the disk works");
    let lineage = Arc::new(lineage);
    disk.set_paused(true);
    let saving = Arc::clone(&lineage);
    let saving = std::thread::spawn(move || saving.reject(NodeId::new(3)));
    while disk.paused_operations() == 0 {
        std::thread::yield_now();
    }
    let (send, read) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let waiting_for = lineage.waiting_for();
        send.send((waiting_for, lineage.removed_peers(), lineage.peer_addresses().len()))
    });
    let read = read.recv_timeout(std::time::Duration::from_secs(60)).expect("it does not wait for the disk");
    assert_eq!(read, (vec![NodeId::new(2)], vec![], 0));
    disk.set_paused(false);
    assert!(saving.join().expect("no panic").expect("the disk works"));
}

#[test]
fn file_has_this_form() {
    let golden = r#"{"own":[4294967303,8589934600],"cleared_by":[2,3],"data_lost":null,"peers":{"2":4294967305},"cluster":7}"#;
    let record: LineageRecord = serde_json::from_str(golden).expect("the golden text decodes");
    assert_eq!(record.own.last().map(|last| last.count()), Some(2));
    assert_eq!(serde_json::to_string(&record).expect("a record encodes"), golden);
}

#[test]
fn damaged_file_is_an_error() {
    for damaged in [&b""[..], b"{", b"{}", br#"{"own":[-1]}"#, &[0xFF; 100]] {
        let mut file = MemoryDisk::default().open().lineage();
        file.replace(damaged).expect("the disk works");
        assert!(Lineage::begin(file, [], false, None).is_err(), "{damaged:?}");
    }
}

#[test]
fn cluster_started_from_old_data_ignores_the_old_nodes() {
    let mut cluster = Cluster::formed(3);
    let (disk, key) = (MemoryDisk::default(), Some(ClusterKey::random()));
    let recovered = Lineage::begin(disk.open().lineage(), [], true, key).expect("the disk works");
    assert_eq!(Some(recovered.cluster()), key);
    assert_eq!(ClusterKey::read(&mut *disk.open().lineage()), key);
    // Even if an address and an ID are used again.
    cluster.running.insert(1, Arc::new(recovered));
    for (from, to) in [(1, 2), (2, 1)] {
        let (dialler, acceptor) = cluster.dial(from, to);
        assert!(matches!(dialler, Err(HandshakeError::OtherCluster(_))), "{dialler:?}");
        assert!(matches!(acceptor, Err(HandshakeError::OtherCluster(_))), "{acceptor:?}");
    }
}

#[test]
fn node_with_records_and_without_incarnations_has_joined() {
    let disk = MemoryDisk::default();
    let lineage =
        Lineage::begin(disk.open().lineage(), [NodeId::new(2)], true, None).expect("the disk works");
    assert_eq!(lineage.waiting_for(), []);
}

/// The model of a disk: the starts of its node, and the last start of each peer whose messages the node
/// handled.
#[derive(Clone, Default)]
struct DiskModel {
    starts: Vec<u64>,
    handled: BTreeMap<u64, u64>,
}

#[test]
fn peer_never_hears_a_node_whose_disk_forgot_what_it_took() {
    let (mut accepted, mut refused) = (0, 0);
    for seed in 0..300 {
        let (mut rng, mut cluster) = (Rng::new(seed), Cluster::formed(3));
        let mut known: BTreeMap<_, _> =
            (1..=3).map(|id| (id, DiskModel { starts: vec![id], ..DiskModel::default() })).collect();
        let (mut copies, mut last_start) = (BTreeMap::new(), 3);
        for _ in 0..60 {
            let (one, other) = (1 + rng.below(3), 1 + rng.below(3));
            let runs = cluster.running.contains_key(&one);
            match rng.below(12) {
                0 | 1 => cluster.kill(one),
                2..=4 if !runs => {
                    cluster.start(one);
                    last_start += 1;
                    known.entry(one).or_default().starts.push(last_start);
                }
                5 if !runs => _ = copies.insert(one, (cluster.disks[&one].copy(), known[&one].clone())),
                6 if !runs => {
                    // Restores the copy, or an empty disk if there is none.
                    let (disk, of) = copies.remove(&one).unwrap_or_default();
                    cluster.disks.insert(one, disk);
                    known.insert(one, of);
                }
                _ if one != other && runs && cluster.running.contains_key(&other) => {
                    let (starts, handled) =
                        (known[&one].starts.clone(), known[&other].handled.get(&one).copied());
                    let forgot = handled.is_some_and(|start| !starts.contains(&start));
                    if cluster.hears(other, one) {
                        assert!(!forgot, "seed {seed}: node {other} hears node {one}, which lost its data");
                        let start = *starts.last().expect("the node runs");
                        known.entry(other).or_default().handled.insert(one, start);
                        accepted += 1;
                    } else {
                        refused += usize::from(forgot);
                    }
                }
                _ => {}
            }
        }
    }
    assert!(accepted > 1000 && refused > 50, "{accepted} accepted, {refused} refused");
}
