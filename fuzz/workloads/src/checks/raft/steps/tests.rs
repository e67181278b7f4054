//! Orders of outputs that thousands of seeds reach only once.

use super::*;
use quorate::codec::decode_exact;
use quorate::raft::{Entry, Record};
use quorate::{Batch, Instant, StoreOwner};
use quorate_sim::At;

const ALL: [u64; 5] = [1, 2, 3, 4, 5];
const FIRST_LEADER: NodeId = NodeId::new(1);

/// Plays the outputs of five voters.
struct Script(History);

impl Script {
    /// Node 1 leads in term 1, and has committed its first entry.
    fn new() -> Self {
        let nodes = ALL.map(NodeId::new);
        let mut script = Self(History::of(&nodes).with_first_voters(&nodes));
        script.elect(1, &ALL).unwrap();
        script.append(1, Content::Noop, &ALL).unwrap();
        script.show_commit(1).unwrap();
        script
    }

    fn store(&mut self, node: NodeId, record: &Record<'_, ()>) -> Check {
        let at = At { now: Instant::default(), node, clock: None };
        self.0.on_record(at, record)?;
        self.0.on_durable(at, 1)
    }

    fn store_term(&mut self, node: NodeId, term: u64, vote: Option<NodeId>) -> Check {
        let owner = StoreOwner::new(node, &ALL.map(NodeId::new));
        self.store(node, &Record::HardState { owner, term: Term::new(term), vote })
    }

    /// The voters vote for the first of them.
    fn elect(&mut self, term: u64, voters: &[u64]) -> Check {
        let candidate = NodeId::new(voters[0]);
        let grant: Message<'_, ()> =
            Message::RequestVoteReply { term: Term::new(term), granted: true, pre_vote: false };

        voters.iter().copied().map(NodeId::new).try_for_each(|voter| {
            self.store_term(voter, term, Some(candidate))?;
            self.0.take_message(voter, candidate, &grant)
        })
    }

    fn append(&mut self, term: u64, content: Content<()>, holders: &[u64]) -> Check {
        let entry = [Entry { term: Term::new(term), content }];
        let entries = Batch::from_slice(&entry);

        holders.iter().copied().map(NodeId::new).try_for_each(|node| {
            let after = self.0.last_log(node).index;
            self.store(node, &Record::Append { after, commit: Index::default(), entries })
        })
    }

    fn show_commit(&mut self, index: u64) -> Check {
        self.0.take_commit(FIRST_LEADER, Index::new(index))
    }
}

/// While node 5 is being removed, entry 3 reaches these nodes. The next leader's entry follows it.
fn replace_leader_of_joint_configuration(holders: &[u64]) -> Script {
    let removal: quorate::raft::LoggedChange = decode_exact(&[3, 5]).unwrap();
    assert_eq!(removal.get(), MembershipChange::RemoveVoter(NodeId::new(5)));

    let mut script = Script::new();
    script.append(1, Content::Membership(removal), &ALL).unwrap();
    script.show_commit(2).unwrap();
    script.append(1, Content::Command(()), holders).unwrap();
    assert!(script.show_commit(3).is_err(), "the new voters have no majority");

    script.elect(2, &[2, 3, 4]).unwrap();
    script.store_term(FIRST_LEADER, 2, None).unwrap();
    script.append(2, Content::Noop, &[2, 1]).unwrap();
    script
}

#[test]
fn count_under_a_change_that_is_never_written_is_a_step() {
    // The leader may have taken the removal back, which leaves the old voters.
    replace_leader_of_joint_configuration(&[1, 2, 5]).show_commit(3).unwrap();
}

#[test]
fn count_that_no_lost_change_explains_is_refused() {
    assert!(replace_leader_of_joint_configuration(&[1, 2]).show_commit(3).is_err());
}

#[test]
fn entry_that_is_written_after_a_later_term_is_a_step_until_the_outputs_end() {
    let mut script = Script::new();
    script.store_term(FIRST_LEADER, 2, None).unwrap();
    script.append(1, Content::Command(()), &[1]).unwrap();

    script.0.take_deferred(FIRST_LEADER).unwrap();
    assert!(script.append(1, Content::Command(()), &[1]).is_err());
}
