//! SWIM in a fleet that has seen many members.

use quorate::NodeId;
use quorate::space::Heap;
use quorate::swim::{Config, Status, Swim};
use quorate_sim::{At, Disk, Faults, Script, Workload};
use std::time::Duration;

type Space = Heap<2, 1, 1, 32>;
type Member = Swim<Space, MEMBERS>;

const MEMBERS: usize = 128;
/// The first nodes stay. Each other one is a new member at each start.
const RESIDENTS: usize = 4;
const NODES: usize = 9;

/// The member that runs on each node.
struct Visitors([NodeId; NODES]);

impl Workload<Member> for Visitors {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Config<Space> {
        // The hard case: the dead fill the tables, and the contact of the residents is one of them.
        let contact = if nodes[..RESIDENTS].contains(&node) { nodes[RESIDENTS] } else { nodes[0] };
        Config { forget_after: Duration::MAX, ..Config::new(node, &[contact]) }
    }

    fn prepare_start(&mut self, at: At, config: &mut Config<Space>, disk: &mut Disk) -> bool {
        // Each start is that of a new member.
        config.id = self.address_id(at.node);
        *disk = Disk::default();
        true
    }

    fn recipient(&self, _: NodeId, member: NodeId) -> Option<NodeId> {
        self.0.iter().position(|&id| id == member).map(|at| NodeId::new(at as u64 + 1))
    }

    fn address_id(&self, node: NodeId) -> NodeId {
        self.0[node.get() as usize - 1]
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn partition_heals_in_ten_seconds_after_a_thousand_members() {
    let nodes: [NodeId; NODES] = std::array::from_fn(|at| NodeId::new(at as u64 + 1));
    let (residents, hosts) = nodes.split_at(RESIDENTS);
    let all_see = |script: &Script<Member, Visitors>, count, status| {
        let members = |node| script.machine(node).members().iter();
        residents.iter().all(|&node| members(node).filter(|member| member.status == status).count() == count)
    };
    let mut script = Script::with(1, NODES, Faults::none(), Visitors(nodes));
    script.run_for(Duration::from_secs(5));
    hosts.iter().for_each(|&host| script.crash(host));
    for _ in 1..1_000 / hosts.len() {
        script.act(|Visitors(members), _| {
            members[RESIDENTS..].iter_mut().for_each(|id| *id = NodeId::new(id.get() + NODES as u64));
        });
        hosts.iter().for_each(|&host| script.restart(host));
        script.run_for(Duration::from_secs(2));
        hosts.iter().for_each(|&host| script.crash(host));
        script.run_until(Duration::from_secs(300), |script| {
            script.machine(nodes[0]).members().iter().filter(|member| member.is_running()).count()
                == RESIDENTS
        });
    }
    script.run_until(Duration::from_secs(300), |script| all_see(script, MEMBERS - RESIDENTS, Status::Dead));
    for side in 1..RESIDENTS {
        script.partition(&[&residents[..side], &residents[side..]]);
        script.run_for(Duration::from_secs(200));
        assert!(!script.machine(nodes[0]).member(nodes[side]).expect("a resident").is_running());
        script.heal();
        script.run_until(Duration::from_secs(10), |script| all_see(script, RESIDENTS, Status::Alive));
    }
}
