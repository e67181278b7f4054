//! A removed node ends its requests, and accepts no more. These nodes need no allocator.

use super::*;
use quorate::raft::{MembershipChange, Stall};

type Node =
    Replicated<Sum, quorate::fixed_space! { nodes: 4, log_entries: 32, membership_changes: true }, 2, 8>;
type Cluster = Driver<Node, Removals>;

const SECOND: Duration = Duration::from_secs(1);

/// The number of `Event::Removed`.
#[derive(Default)]
struct Removals(usize);

impl App<Node> for Removals {
    fn on_event(&mut self, event: &Event<Sum>) -> Option<Request<Sum>> {
        self.0 += usize::from(matches!(event, Event::Removed));
        None
    }
}

fn led_by(id: u64) -> Cluster {
    let mut cluster = Cluster::of(3, Settings::new);
    cluster.expire(id);
    cluster.advance(SECOND);
    cluster
}

fn removal_of(id: u64) -> Request<Sum> {
    Request::ChangeMembership(MembershipChange::RemoveVoter(NodeId::new(id)))
}

fn add(number: u64) -> Request<Sum> {
    Request::Command(SumCommand::Add(number))
}

#[test]
fn removed_node_ends_its_requests_and_refuses_later_ones() {
    let mut cluster = led_by(3);
    cluster.isolated = vec![3];
    let tickets = [add(1), add(2), Request::Query(()), removal_of(2)].map(|asked| cluster.request(3, asked));
    cluster.advance(2 * SECOND);
    let leader = (1..=2).find(|&id| cluster.node(id).status().role == Role::Leader).expect("one leads");
    cluster.request(leader, removal_of(3));
    cluster.advance(SECOND);

    cluster.heal();
    cluster.advance(SECOND);
    for ticket in tickets {
        assert_outcome!(cluster, 3, ticket, Outcome::Failed(Failure::Removed));
    }

    for starts in 1..=2 {
        for request in [add(3), Request::Query(()), removal_of(1)] {
            assert_eq!(cluster.offer(3, request).map_err(|refusal| refusal.reason), Err(Reason::Removed));
        }
        cluster.advance(6 * SECOND);
        assert_eq!((cluster.app(3).0, cluster.node(3).stall()), (starts, Some(Stall::Removed)));
        cluster.restart_unpolled(3);
    }
    assert_eq!(cluster.node(1).application().total, 0);
}

#[test]
fn command_that_precedes_the_removal_gets_its_reply_on_a_slow_node() {
    let mut cluster = Driver::<super::Node>::of(3, Settings::new);
    cluster.expire(1);
    cluster.request_outcome(3, add(1));
    let ticket = cluster.request(3, add(2));
    cluster.node_mut(3).pace();
    cluster.advance(SECOND / 5);
    let later = cluster.request(3, add(3));
    cluster.run();
    cluster.request(1, removal_of(3));
    cluster.advance(SECOND);
    assert!(cluster.node(3).is_removed() && cluster.outcome(3, later).is_none());

    while cluster.node_mut(3).pace() {
        cluster.drain(3);
    }
    assert_outcome!(cluster, 3, ticket, Outcome::Applied { reply: 3, .. });
    assert_outcome!(cluster, 3, later, Outcome::Applied { reply: 6, .. });
}
