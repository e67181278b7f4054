//! Writes initial inputs for the fuzzer: messages and records of simulated clusters, random bytes, and
//! client requests.
//!
//! ```text
//! cargo run -p quorate-fuzz-harness --example seeds -- DIRECTORY
//! ```

use quorate::codec::{self, FrameHeader};
use quorate::{ClusterId, DurableMachine, Instant, NodeId, SnapshotRequest};
use quorate_sim::internals::Turn;
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Disk, Faults, Health, NodeView, TraceItem, Workload,
    WorkloadContext, World,
};
use quorate_workloads::{lock_service as lock, raft};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

/// Inputs by target and name.
type Seeds = BTreeMap<(&'static str, String), Vec<u8>>;

/// Records one message of each kind and length, and the records of each node.
struct RecordingWorkload<S> {
    inner: S,
    /// The first input byte, which selects the machine.
    machine_byte: u8,
    messages: BTreeMap<(u8, usize), Vec<u8>>,
    records: BTreeMap<NodeId, Vec<Vec<u8>>>,
}

#[deny(clippy::missing_trait_methods)]
impl<M: DurableMachine, S: Workload<M>> Workload<M> for RecordingWorkload<S> {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> M::Settings {
        self.inner.settings(node, nodes)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.inner.on_start(nodes);
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<M>) {
        self.inner.on_clients_start(context);
    }

    fn on_timer(&mut self, now: Instant, timer: u64, desk: &mut WorkloadContext<M>) -> Check {
        self.inner.on_timer(now, timer, desk)
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: quorate_sim::SubmitResult<M>,
        desk: &mut WorkloadContext<M>,
    ) -> Check {
        self.inner.on_submitted(at, tag, answer, desk)
    }

    fn on_turn(&mut self, at: At, turn: &mut Turn<'_, M>, context: &mut WorkloadContext<M>) -> Check {
        self.inner.on_turn(at, turn, context)
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &M::Message<'_>) -> Check {
        let mut bytes = Vec::new();
        M::encode_message(message, &mut bytes).expect("a vector is never full");
        self.messages.entry((bytes[0], bytes.len() / 16)).or_insert(bytes);
        self.inner.on_sent(at, to, message)
    }

    fn on_record(&mut self, at: At, record: &M::Record<'_>) -> Check {
        if !matches!(M::record_kind(record), quorate::RecordKind::SnapshotChunk { .. }) {
            let mut bytes = Vec::new();
            M::encode_record(record, &mut bytes).expect("a vector is never full");
            self.records.entry(at.node).or_default().push(bytes);
        }
        self.inner.on_record(at, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.inner.on_durable(at, count)
    }

    fn on_restored(&mut self, at: At, machine: &M) -> Check {
        self.inner.on_restored(at, machine)
    }

    fn after_step(&mut self, at: At, machine: &M) -> Check {
        self.inner.after_step(at, machine)
    }

    fn on_event(&mut self, at: At, event: M::Event<'_>, desk: &mut WorkloadContext<M>) -> Check {
        self.inner.on_event(at, event, desk)
    }

    fn on_crash(&mut self, at: At, desk: &mut WorkloadContext<M>) -> Check {
        self.inner.on_crash(at, desk)
    }

    fn on_delivered(&mut self, at: At, from: NodeId, message: &M::Message<'_>) -> Check {
        self.inner.on_delivered(at, from, message)
    }

    fn report_storage(machine: &mut M, is_almost_full: bool) {
        S::report_storage(machine, is_almost_full);
    }

    fn on_snapshot_request(&mut self, at: At, request: SnapshotRequest, machine: &M) -> Check {
        self.inner.on_snapshot_request(at, request, machine)
    }

    fn prepare_start(&mut self, at: At, settings: &mut M::Settings, disk: &mut Disk) -> bool {
        self.inner.prepare_start(at, settings, disk)
    }

    fn wrong_settings(&self, own: &M::Settings, has_snapshot: bool) -> Vec<M::Settings> {
        self.inner.wrong_settings(own, has_snapshot)
    }

    fn on_disk_copied(&mut self, node: NodeId, copy: Disk) {
        self.inner.on_disk_copied(node, copy);
    }

    fn recipient(&self, from: NodeId, address_id: NodeId) -> Option<NodeId> {
        self.inner.recipient(from, address_id)
    }

    fn address_id(&self, node: NodeId) -> NodeId {
        self.inner.address_id(node)
    }

    fn on_health(&mut self, health: &Health) {
        self.inner.on_health(health);
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.inner.preferred_victim()
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.inner.take_critical_node()
    }

    fn on_heal(&mut self, now: Instant, healthy: &[NodeId], context: &mut WorkloadContext<M>) {
        self.inner.on_heal(now, healthy, context);
    }

    fn check_liveness(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &M)],
        context: &mut WorkloadContext<M>,
    ) -> Result<Option<String>, BrokenInvariant> {
        self.inner.check_liveness(now, machines, context)
    }

    fn liveness_timeout(&self) -> Duration {
        self.inner.liveness_timeout()
    }

    fn history(&self) -> Option<&[String]> {
        self.inner.history()
    }

    fn coverage(&self) -> Coverage {
        self.inner.coverage()
    }

    fn describe(&self, item: TraceItem<'_, '_, M>) -> String {
        self.inner.describe(item)
    }

    fn view(&self, node: NodeId, machine: &M) -> NodeView {
        self.inner.view(node, machine)
    }

    fn actors(&self) -> Vec<(String, String)> {
        self.inner.actors()
    }

    fn requests(&self) -> &'static [&'static str] {
        self.inner.requests()
    }

    fn ask(&mut self, node: NodeId, request: &str, context: &mut WorkloadContext<M>) {
        self.inner.ask(node, request, context);
    }
}

impl<S> RecordingWorkload<S> {
    fn new(machine_byte: u8, inner: S) -> Self {
        Self { inner, machine_byte, messages: BTreeMap::new(), records: BTreeMap::new() }
    }

    /// Writes the recorded messages and records as inputs.
    fn write_seeds(&self, name: &str, seeds: &mut Seeds) {
        let header = FrameHeader { cluster: ClusterId::new(7), from: NodeId::new(2), to: NodeId::new(1) };
        for ((tag, length), body) in &self.messages {
            let mut frame = Vec::new();
            codec::encode_frame(&mut frame, header, |frame| codec::Sink::put(frame, body))
                .expect("a vector is never full");
            seeds.insert(
                ("frame", format!("{name}-frame-{tag}-{length}")),
                [&[self.machine_byte], &frame[..]].concat(),
            );
            seeds.insert(
                ("frame", format!("{name}-body-{tag}-{length}")),
                [&[self.machine_byte + 3], &body[..]].concat(),
            );
        }
        // All messages whose length fits into a byte, for the same node.
        let mut session = vec![self.machine_byte + 6];
        for body in self.messages.values().filter(|body| body.len() < 256) {
            session.extend([0, 2, body.len() as u8]);
            session.extend(body);
        }
        seeds.insert(("frame", format!("{name}-life")), session);
        for (node, records) in &self.records {
            for (at, some) in records.chunks(5).take(8).enumerate() {
                let mut input = vec![self.machine_byte, some.len() as u8];
                for record in some.iter().filter(|record| record.len() < 256) {
                    input.push(record.len() as u8);
                    input.extend(record);
                }
                // After the restore, the node wakes up and starts an election.
                input.extend([9, 9, 13, 9, 13]);
                seeds.insert(("record", format!("{name}-{}-{at}", node.get())), input);
            }
        }
    }
}

/// Random bytes with a fixed seed.
fn noise(seed: u64, count: usize) -> Vec<u8> {
    let mut rng = quorate::Rng::new(seed);
    (0..count).map(|_| rng.next() as u8).collect()
}

fn main() {
    let directory: PathBuf = env::args_os().nth(1).expect("usage: seeds DIRECTORY").into();
    let mut seeds = Seeds::new();
    for seed in 0..6 {
        let faults = Faults::random(&mut quorate_sim::SimRng::seeded(seed));
        let mut world = World::<raft::Machine, _>::new(
            seed,
            3,
            faults.clone(),
            RecordingWorkload::new(0, raft::Proposals::new(seed)),
        );
        world.run().expect("a sound run");
        world.workload().write_seeds(&format!("raft-{seed}"), &mut seeds);
        let mut world = World::<lock::Machine, _>::new(
            seed,
            3,
            faults,
            RecordingWorkload::new(1, lock::Clients::new(seed)),
        );
        world.run().expect("a sound run");
        world.workload().write_seeds(&format!("lock-{seed}"), &mut seeds);
    }
    for number in 0..24_u64 {
        for (target, _) in quorate_fuzz_harness::targets() {
            let is_world =
                target == "worlds" || quorate_server_sim::machines().any(|machine| machine.name == target);
            let longest = if is_world { 2_000 } else { 300 };
            let mut input = vec![number as u8];
            input.extend(noise(number, longest * (1 + number as usize % 4) / 4));
            seeds.insert((target, format!("noise-{number}")), input);
            // High bytes stand for few faults.
            if is_world {
                let input = vec![255 - number as u8; 40 * number as usize];
                seeds.insert((target, format!("few-faults-{number}")), input);
            }
        }
    }
    for (at, conversation) in CONVERSATIONS.iter().enumerate() {
        let mut input = vec![2 * at as u8];
        for request in *conversation {
            let parts: Vec<&str> = request.split(' ').collect();
            input.extend(format!("*{}\r\n", parts.len()).bytes());
            parts.iter().for_each(|part| input.extend(format!("${}\r\n{part}\r\n", part.len()).bytes()));
        }
        seeds.insert(("resp", format!("talk-{at}")), input);
    }
    for ((target, name), input) in &seeds {
        fs::create_dir_all(directory.join(target)).expect("a directory that can be written");
        fs::write(directory.join(target).join(name), input).expect("a file that can be written");
    }
    println!("{} inputs in {}", seeds.len(), directory.display());
}

const CONVERSATIONS: &[&[&str]] = &[
    &[
        "SET k v NX PX 1000",
        "GET k",
        "PTTL k",
        "EXPIRE k 10",
        "DEL k l",
        "INCR n",
        "INCRBY n 5",
        "MGET k n x",
    ],
    &["MULTI", "SET k v", "GET k", "EXEC", "WATCH k", "MULTI", "GET k", "DISCARD", "UNWATCH"],
    &["HELLO 3", "QUORATE.STATUS", "QUORATE.MEMBERS", "INFO", "HELLO 2", "RESET", "PING", "ECHO x"],
    &[
        "LOCK.OPEN c 1000",
        "LOCK.ACQUIRE 1 a",
        "LOCK.OPEN d 1000",
        "LOCK.RELEASE 1 a 2",
        "LOCK.ACQUIRE 3 a 10",
    ],
    &[
        "LOCK.OPEN c 1000",
        "LOCK.OPEN d 1000",
        "LOCK.ACQUIRE 1 a",
        "LOCK.ACQUIRE 2 a 0",
        "LOCK.CANCEL 2 a",
        "LOCK.CLOSE 1",
    ],
    &[
        "SET k v",
        "EVALSHA c3f8721cbb97f72bc19e972846bd7aaf91901658 1 k v",
        "SCRIPT EXISTS x",
        "SCRIPT LOAD x",
        "QUIT",
    ],
];
