//! Alters a backup of all shards.

use super::Run;
use super::files::{encode_backup, read_backup};
use crate::alter::alter;
use crate::tape::Tape;
use quorate::placement::shards::{Assignment, Command, Member, Observation, Stage, Step};
use quorate_node::backup::open_blocks;
use quorate_node::replica::{Error, Replica};
use quorate_node::shards::offline::check_backup;
use quorate_sim::nodes::{Program, Simulated, address_of};
use quorate_sim::{Check, ensure};
use std::io;
use std::rc::Rc;

pub type AssignmentNode = Replica<Assignment, Simulated>;

const NAME: &str = "Shards: Sum";
const HOST: &str = "a:7500";
const COUNT: usize = 2;

impl Program for Run<AssignmentNode> {
    type Node = AssignmentNode;

    async fn build(&self, at: usize) -> Result<AssignmentNode, Error> {
        let builder = AssignmentNode::at(address_of(at).to_string(), self.host(at).directory.clone());
        builder.name(NAME).max_version(1).storage(self.open_storage(at)?).alone().start().await
    }

    async fn shutdown(node: &AssignmentNode) -> Result<(), Error> {
        node.shutdown().await
    }

    async fn check_stop(&self, at: usize, _: AssignmentNode, _: bool) -> Check {
        ensure(false, "the source of a backup keeps running", || format!("host {at}"))
    }

    async fn run_scenarios(self: &Rc<Self>) -> Check {
        let node = self.node(0).expect("it runs");
        let path = self.backup_file(0);
        bootstrap_shards(&node).await;
        node.backup(&path, None).await.expect("it runs");

        let mut blocks = with_shards(&read_backup(&path));
        let mut tape = Tape::new(&self.input);
        while !tape.is_empty() {
            let block = tape.below(blocks.len());
            alter(&mut tape, &mut blocks[block]);
        }

        let count = count_shards(&encode_backup(&blocks));
        let is_complete = matches!(count, Ok(COUNT));
        ensure(is_complete || !self.input.is_empty(), "a backup has all shards", || format!("{count:?}"))
    }
}

/// Records the node's own cluster as that of each shard.
async fn bootstrap_shards(node: &AssignmentNode) {
    let place = Command::Step(0, Step::Place(vec![[HOST.into()].into(); COUNT]));
    assert_eq!(node.command(place).await, Ok(Ok(())));

    let (cluster, id) = node.node().status().member.expect("it has committed");
    let observation = Observation {
        cluster,
        last_id: id,
        members: [(id, Member { host: HOST.into(), stage: Stage::Voter })].into(),
    };
    for shard in 0..COUNT {
        assert_eq!(node.command(Command::Observe(shard, observation.clone())).await, Ok(Ok(())));
    }
}

/// Appends a renamed copy of the assignment's backup for each shard. The reader does not know their type.
fn with_shards(assignment: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let header = String::from_utf8_lossy(&assignment[0]);

    let mut blocks = assignment.to_vec();
    for shard in 0..COUNT {
        blocks.push(header.replace(NAME, &format!("Sum, shard {shard} of {COUNT}")).into());
        blocks.extend_from_slice(&assignment[1..]);
    }
    blocks
}

fn count_shards(backup: &[u8]) -> io::Result<usize> {
    let mut blocks = open_blocks(backup, None)?;
    let first = blocks.read_header()?;
    Ok(check_backup(&first, blocks)?.iter().flatten().count())
}
