//! Facts about quorums and configuration changes that etcd-io/raft publishes as test vectors:
//! `quorum/testdata` and `confchange/testdata` in its repository.
//!
//! Left out, because the rules differ on purpose: an empty set of voters decides nothing here, a voter does
//! not become a learner again, each step is a change of its own, and a joint configuration is entered and
//! left without a request.

use super::membership::{admit, voters};
use super::*;
use quorate::machine::quorum::{NodeSet, Quorum};
use quorate::raft::{ChangeRefusal, MemberRole, MembershipChange, Reason};

/// The voters, the old voters of a joint configuration, and cases: the last entry that each voter has stored,
/// and the last that is committed.
const COMMITTED: &str = "
    1      -     _=0  12=12
    12     -     _,_=0  12,_=0  12,5=5
    123    -     _,_,_=0  12,_,_=0  12,5,_=5  12,5,6=6  12,5,4=5  5,5,_=5  5,5,12=5
    123    -     100,101,103=101  100,101,99=100
    12345  -     101,104,103,103,_=103  101,102,103,103,_=102
    1      1     _=0  100=100
    1      2     _,_=0  100,_=0  13,100=13
    12     12    _,_=0  _,40=0  41,40=40
    12     2     _,_=0  100,_=0  _,100=0  50,100=50  100,50=50
    12     23    _,_,_=0  100,_,_=0  _,100,_=0  _,100,99=0  101,100,99=99
    12     34    50,_,_,_=0  50,_,49,_=0  50,48,49,_=0  50,48,49,47=47
    13     2     _,_,_=0  100,_,_=0  100,_,50=0  100,45,50=45
    123    123   50,45,_=45
    123    145   _,_,_,_,_=0  100,_,_,_,_=0  100,101,_,_,_=0  100,101,100,_,_=0
    123    145   _,100,_,99,98=0  _,100,99,99,98=98  1,100,99,99,98=98  100,100,99,99,98=99
    123    234   _,_,_,_=0  _,100,99,_=99  98,100,99,_=99  100,100,99,_=99  100,100,99,98=99
    123    234   100,_,_,101=0  100,99,_,101=99
    123    456   _,_,_,_,_,_=0  100,_,_,_,_,_=0  100,_,_,90,_,_=0  100,99,_,_,_,_=0
    123    456   _,99,90,97,95,_=90  92,99,90,97,95,_=92  92,99,90,97,95,77=92
";

/// The voters, the old voters, and the replies to a candidate with which it has won, has lost, or has to
/// wait.
const VOTES: &[(&str, &str, [&str; 3])] = &[
    ("1", "", ["y", "n", "_"]),
    ("12", "", ["yy", "n_ ny", "__ y_"]),
    ("123", "", ["yy_ yyn", "nn_ nyn", "___ n__ y__ yn_"]),
    ("1234567", "", ["yyny_ny", "yynynnn", "yyny___ _yy_nyn yy_nynn"]),
    ("1", "1", ["y", "n", "_"]),
    ("1", "2", ["yy", "yn n_ nn ny", "__ y_"]),
    ("12", "12", ["", "yn n_ nn", "__ y_"]),
    ("12", "23", ["yyy", "_n_ yyn", "___ yy_"]),
    ("12", "34", ["yyyy", "yyn_ yynn yyyn", "____ y___ yy__"]),
    ("123", "234", ["_yy_ yyny", "_nn_ yynn", "____ _n__ yy__ yyn_"]),
];

/// A configuration, changes to it (`l` adds a learner, `v` a voter, `r` removes a node), and the
/// configuration that results: voters, then learners.
const CHANGES: &[([&str; 2], &str, [&str; 2])] = &[
    (["1", ""], "v1", ["1", ""]),
    (["1", ""], "v1 r0 v0 l0", ["1", ""]),
    (["1", ""], "v2", ["12", ""]),
    (["1", ""], "v2 v3", ["123", ""]),
    (["1", ""], "v2 l3", ["12", "3"]),
    (["1", ""], "r1 v2 v3 l4", ["23", "4"]),
    (["1", "2345"], "r1", ["1", "2345"]),
    (["1", "2345"], "r2 r3 r4 r5", ["1", ""]),
    (["2", ""], "r1", ["2", ""]),
    (["2", ""], "v3", ["23", ""]),
    (["2", ""], "r4", ["2", ""]),
    (["23", ""], "r3 r3", ["2", ""]),
    (["12", ""], "v3", ["123", ""]),
    (["13", "2"], "v2", ["123", ""]),
    (["23", "4"], "l9", ["23", "49"]),
];

/// The nodes of a list of one-digit IDs.
fn ids(list: &str) -> impl Iterator<Item = u64> {
    list.chars().filter_map(|id| id.to_digit(10)).map(u64::from)
}

fn quorum(new: &str, old: &str) -> Quorum {
    let set = |list| {
        ids(list).fold(NodeSet::EMPTY, |mut set, id| {
            set.insert(id as usize);
            set
        })
    };
    Quorum::joint(set(new), set(old))
}

#[test]
fn committed_index_equals_the_published_one() {
    for row in COMMITTED.lines().filter(|row| !row.is_empty()) {
        let mut columns = row.split_whitespace();
        let (new, old) = (columns.next().expect("voters"), columns.next().expect("old voters"));
        for case in columns {
            let (stored, committed) = case.split_once('=').expect("stored and committed entries");
            let stored: Vec<Option<u64>> = stored.split(',').map(|entry| entry.parse().ok()).collect();
            let reached = |voter: usize| stored.get(voter - 1).copied().flatten();
            let agreed = quorum(new, old).highest_agreed(reached).unwrap_or_default();
            assert_eq!(agreed.to_string(), committed, "{row}: {case}");
        }
    }
}

#[test]
fn election_result_equals_the_published_one() {
    for &(new, old, results) in VOTES {
        for (expected, replies) in results.into_iter().enumerate() {
            for replies in replies.split_whitespace() {
                let nodes_with = |wanted: &[char]| {
                    let all = replies.chars().enumerate().filter(|(_, reply)| wanted.contains(reply));
                    all.fold(NodeSet::EMPTY, |mut set, (at, _)| {
                        set.insert(at + 1);
                        set
                    })
                };
                let quorum = quorum(new, old);
                let result = if quorum.is_met(nodes_with(&['y'])) {
                    0
                } else if !quorum.is_met(nodes_with(&['y', '_'])) {
                    1
                } else {
                    2
                };
                assert_eq!(result, expected, "{new} and {old:?}: {replies}");
            }
        }
    }
}

/// The members that the leader knows: voters, then learners.
fn configuration(cluster: &Cluster) -> [Vec<u64>; 2] {
    let leading = leader(cluster).expect("the cluster has a leader");
    let members = cluster.node(leading).members().iter();
    let mut learners: Vec<_> =
        members.filter(|member| member.role == MemberRole::Learner).map(|member| member.id.get()).collect();
    learners.sort_unstable();
    [voters(cluster, leading), learners]
}

/// Makes a change, and waits until it is complete. A change that is refused has no effect. A leader hands
/// over before it is removed.
fn change(cluster: &mut Cluster, kind: char, id: u64) {
    let leading = leader(cluster).expect("the cluster has a leader");
    let [voters, learners] = configuration(cluster);
    let is_new = !voters.contains(&id) && !learners.contains(&id);
    if kind == 'r' {
        let is_learner = learners.contains(&id);
        let removal =
            if is_learner { MembershipChange::RemoveLearner } else { MembershipChange::RemoveVoter };
        let removed = cluster.change(leading, removal(node(id)));
        let successor = voters.into_iter().find(|&voter| voter != id);
        if let (Err(Reason::Membership(ChangeRefusal::IsLeader)), Some(successor)) = (removed, successor) {
            assert!(cluster.call(leading, |raft, now| raft.transfer_leadership(now, node(successor))));
            cluster.wake(leading);
            cluster.advance(Duration::from_secs(1));
            return change(cluster, kind, id);
        }
    } else {
        if is_new && id > 0 {
            while cluster.hosts.len() < id as usize {
                cluster.join();
            }
            admit(cluster, leading, id);
        }
        if kind == 'v' {
            let added = cluster.change(leading, MembershipChange::AddVoter(node(id)));
            assert_eq!(added.is_ok(), id > 0 && !voters.contains(&id), "adding node {id}: {added:?}");
        }
    }
    cluster.advance(Duration::from_secs(1));
}

/// A cluster with these voters and learners, of which node 1 was the first.
fn cluster_of([voters, learners]: [&str; 2]) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.elect(1);
    let mut nodes: Vec<_> =
        ids(voters).map(|id| (id, 'v')).chain(ids(learners).map(|id| (id, 'l'))).collect();
    nodes.sort_unstable();
    nodes.into_iter().filter(|&(id, _)| id > 1).for_each(|(id, kind)| change(&mut cluster, kind, id));
    if !voters.contains('1') {
        change(&mut cluster, 'r', 1);
    }
    cluster
}

#[test]
fn configuration_after_changes_equals_the_published_one() {
    for &(before, changes, after) in CHANGES {
        let mut cluster = cluster_of(before);
        assert_eq!(configuration(&cluster), before.map(|list| ids(list).collect::<Vec<_>>()));
        // A node that leaves hands over to one that has joined.
        let (removed, added): (Vec<_>, Vec<_>) =
            changes.split_whitespace().partition(|change| change.starts_with('r'));
        for name in added.into_iter().chain(removed) {
            let (kind, id) = name.split_at(1);
            change(&mut cluster, kind.chars().next().expect("a kind"), id.parse().expect("an ID"));
        }
        assert_eq!(
            configuration(&cluster),
            after.map(|list| ids(list).collect::<Vec<_>>()),
            "{before:?}, {changes}"
        );
    }
}

#[test]
fn joint_configuration_equals_the_published_one() {
    let mut cluster = cluster_of(["1", "23"]);
    let now = cluster.now;
    let raft = cluster.node_mut(1);
    for id in [2, 3] {
        raft.change_membership(now, MembershipChange::AddVoter(node(id))).expect("the learner has the log");
    }
    let in_roles = |raft: &support::Node, roles: &[MemberRole]| {
        let members = raft.members().iter().filter(|member| roles.contains(&member.role));
        members.map(|member| member.id.get()).collect::<Vec<_>>()
    };
    assert_eq!(in_roles(raft, &[MemberRole::Voter, MemberRole::Incoming]), [1, 2, 3]);
    assert_eq!(in_roles(raft, &[MemberRole::Voter, MemberRole::Outgoing]), [1]);
    assert_eq!(
        raft.change_membership(now, MembershipChange::AddLearner(node(15))),
        Err(Reason::Membership(ChangeRefusal::InProgress)),
        "a joint configuration takes no learner"
    );
    cluster.wake(1);
    cluster.advance(Duration::from_secs(1));
    assert_eq!(configuration(&cluster), [vec![1, 2, 3], vec![]]);
}
