//! Starts a node from its store, and encodes its messages and records.
//!
//! A message is a tag, then the session in eight bytes unless it is a greeting, then its content. A record is
//! a tag and its content. `docs/internals/reference/wire-format.md` and
//! `docs/internals/reference/record-formats.md` describe the formats.

use super::bootstrap::stage_at_start;
use super::controller::{Controller, TableGroup};
use super::joiner::{Directory, Joiner};
use super::level::Level;
use super::lineage::Incarnation;
use super::machine::{Cluster, State};
use super::member::{Member, NodeRecord};
use super::message::Message;
use super::peers::Peers;
use super::request::{Event, Outcome, Record, Refusal, Ticket};
use super::settings::{Config, Identity, IdentityFile, Members, Settings};
use super::status::{Loss, Stop};
use super::table::Rejection;
use crate::codec::{BufferFull, Malformed, Sink, VERSION, decode_exact, encode};
use crate::rng::mix;
use crate::{
    DurableMachine, GroupId, HostedMachine, Instant, Lane, NodeId, Position, RecordKind, Records,
    RestoreError, Snapshot, SnapshotId, SnapshotResult, StoredState, WallTime,
};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::fmt::Display;

/// The group under which a store keeps the records and snapshots of the table. The wrapped machine does not
/// use it.
pub const TABLE_GROUP: GroupId = GroupId::new(u32::MAX as u64 - 1);
/// The group under which a store keeps the node's own record. The wrapped machine does not use it.
pub const NODE_GROUP: GroupId = GroupId::new(u32::MAX as u64);

const MAX_GREETING_BYTES: usize = 64 << 10;
const MAX_ADMIN_BYTES: usize = 1 << 20;

/// The first byte of a message.
const GREETING_MESSAGE: u8 = 0;
const MACHINE_MESSAGE: u8 = 1;
const TABLE_MESSAGE: u8 = 2;
const DIGEST_MESSAGE: u8 = 3;
const ADMIN_MESSAGE: u8 = 4;

/// The first byte of a record. A machine that ran without a cluster has its format version there instead.
const MACHINE_TAG: u8 = 0xC0;
const TABLE_TAG: u8 = 0xC1;
const NODE_TAG: u8 = 0xC6;

/// A record in the log of a node, for programs that read the data of a stopped node.
#[derive(Debug)]
pub enum StoredRecord<'r> {
    /// The bytes of a record of the wrapped machine.
    Machine(&'r [u8]),
    /// The bytes of a record of the table's group.
    Table(&'r [u8]),
    /// The identity of the node, and the incarnations that it knows.
    Node(Box<NodeRecord>),
}

impl<'r> StoredRecord<'r> {
    /// Decodes a record as far as it belongs to the cluster.
    ///
    /// # Errors
    /// The bytes are not a record of a [`Cluster`] with this format version.
    pub fn decode(bytes: &'r [u8]) -> Result<Self, Malformed> {
        match bytes.split_first().ok_or(Malformed::Content)? {
            (&MACHINE_TAG, record) => Ok(Self::Machine(record)),
            (&TABLE_TAG, record) => Ok(Self::Table(record)),
            (&NODE_TAG, record) => Ok(Self::Node(Box::new(decode_node_record(record)?))),
            (_, _) => Err(Malformed::Version(0)),
        }
    }
}

/// The format version of a node's record is [`VERSION`] plus the node's level. A release thus refuses a
/// directory of a later level before it decodes any other record.
fn decode_node_record(bytes: &[u8]) -> Result<NodeRecord, Malformed> {
    let (&version, content) = bytes.split_first().ok_or(Malformed::Content)?;
    let level = version.checked_sub(VERSION).and_then(Level::new).ok_or(Malformed::Version(version))?;
    Ok(NodeRecord { level, ..decode_exact(content)? })
}

/// The contents of a store, sorted by the machine that they belong to.
#[derive(Default)]
struct Contents {
    node: Option<NodeRecord>,
    machine: Part,
    table: Part,
}

#[derive(Default)]
struct Part {
    records: Vec<Vec<u8>>,
    snapshots: Vec<(SnapshotId, u64)>,
}

impl Contents {
    /// Sorts the stored snapshots and records by their owner: the wrapped machine, the table's group, or the
    /// node itself. Only the last record of the node is kept.
    fn read(&mut self, stored: StoredState<'_, impl Records>) -> Result<(), RestoreError> {
        for &(snapshot, stored_bytes) in stored.snapshots {
            match snapshot.group {
                TABLE_GROUP => {
                    self.table.snapshots.push((snapshot.in_group(GroupId::default()), stored_bytes))
                }
                _ => self.machine.snapshots.push((snapshot, stored_bytes)),
            }
        }

        stored.records.try_for_each_record(|bytes| {
            match StoredRecord::decode(bytes)? {
                StoredRecord::Machine(record) => self.machine.records.push(record.into()),
                StoredRecord::Table(record) => self.table.records.push(record.into()),
                StoredRecord::Node(record) => self.node = Some(*record),
            }
            Ok(())
        })
    }
}

impl Part {
    fn restore<M: HostedMachine>(
        &self,
        settings: &M::Settings,
        seed: u64,
        now: Instant,
    ) -> Result<M, RestoreError> {
        let stored =
            StoredState { records: self.records.iter().map(Vec::as_slice), snapshots: &self.snapshots };
        M::restore(settings, seed, now, stored)
    }
}

impl<M: HostedMachine> Settings<M> {
    /// The initial state of a node in a cluster with fixed members. The node starts as a member, or as
    /// stopped if it has lost data.
    fn start_fixed(
        &self,
        identity: Identity,
        peers: Peers,
        contents: Contents,
        now: Instant,
    ) -> Result<State<M>, RestoreError> {
        let mut record = contents.node.unwrap_or_else(|| NodeRecord::new(identity.clone(), Level::FIRST));
        if record.identity != identity {
            return Err(RestoreError::InvalidSettings("the log belongs to another node or another cluster"));
        }
        if let Some(loss) = record.loss.or(self.is_log_damaged.then_some(Loss::Damaged)) {
            return Ok(State::Stopped(Some(Stop::Lost(loss))));
        }

        let mut machine: M = contents.machine.restore(&self.machine, mix(peers.process ^ 1), now)?;
        // Without voters there are no greetings, so no peer can reveal a loss of data or confirm this
        // storage.
        if !Cluster::<M>::HAS_VOTERS {
            machine.distrust_store();
            record.lineage.confirm([]);
        }
        Ok(State::Member(Box::new(Member::new(record, peers, None, now)), machine))
    }

    /// The first state of a node whose cluster manages its members. A node without usable data is a joiner.
    /// `read_result` is the result of reading the stored records.
    fn start_managed(
        &self,
        config: &Config,
        contents: Contents,
        read_result: Result<(), RestoreError>,
        process: u64,
        now: Instant,
    ) -> Result<State<M>, RestoreError> {
        let start_as_joiner =
            |directory| Ok(State::Joiner(Joiner::new(config.clone(), directory, process, now)));
        let identity_in_file = match &self.identity {
            Some(IdentityFile::Member(identity)) => Some(identity),
            Some(IdentityFile::Empty) | None => None,
        };

        let is_damaged = self.is_log_damaged || is_damage(read_result)?;
        let has_log =
            is_damaged || !contents.machine.records.is_empty() || !contents.table.records.is_empty();
        let first_record = || Some(NodeRecord::new(identity_in_file?.clone(), Level::FIRST));
        let mut record = match contents.node.or_else(first_record) {
            Some(record) => record,
            None if has_log => return start_as_joiner(Directory::Unusable(None, Loss::Damaged)),
            None => return start_as_joiner(Directory::Empty),
        };

        // A new cluster starts at the level of its founder. Any other node learns the level from its peers.
        let has_run = record.lineage.incarnation() != Incarnation::default();
        if record.identity.is_founder() && !has_run {
            record.level = record.level.max(config.founding_level.min(config.level));
        }
        record.identity.stage = stage_at_start(&record, config);

        let identity = record.identity.clone();
        // Rule cluster.version.start: A node does not start on data of a version that it cannot run.
        if identity.version > config.node.version || record.level > config.level {
            return Ok(State::Stopped(Some(Stop::Rejected(Rejection::TooOld(identity.version)))));
        }
        // Rule cluster.lost.start: A node whose data are unusable does not start under its ID.
        if let Some(loss) = record.loss.or(is_damaged.then_some(Loss::Damaged)) {
            return start_as_joiner(Directory::Unusable(Some(identity), loss));
        }

        // The table and the machine derive different seeds from the random number of this process.
        let table_settings = Controller::table_settings(config, &identity);
        let table = contents.table.restore(&table_settings, mix(process ^ 2), now);
        let machine_settings = (self.configure)(&self.machine, &identity);
        let machine = contents.machine.restore::<M>(&machine_settings, mix(process ^ 1), now);
        let (table, mut machine): (TableGroup, M) = match (table, machine) {
            (Ok(table), Ok(machine)) => (table, machine),
            (Err(error), _) | (_, Err(error)) => {
                if !error.is_damaged() {
                    return Err(error);
                }
                return start_as_joiner(Directory::Unusable(Some(identity), Loss::Damaged));
            }
        };
        let Some(group) = machine.as_group() else {
            return Err(RestoreError::InvalidSettings(
                "managed members need a machine on Raft in the profile `Standard`",
            ));
        };
        group.require_version(identity.version);

        let peers = Peers::new(config.node.clone(), config.level, process);
        let controller = Controller::new(config.clone(), table);
        let mut member = Member::new(record, peers, Some(controller), now);
        member.node.is_file_due = identity_in_file != Some(&identity);
        Ok(State::Member(Box::new(member), machine))
    }
}

/// Returns `Ok(true)` if `result` reports damaged data, which the other nodes can replace, and `Ok(false)` if
/// it reports success. Returns any other error unchanged.
const fn is_damage(result: Result<(), RestoreError>) -> Result<bool, RestoreError> {
    match result {
        Ok(()) => Ok(false),
        Err(error) if error.is_damaged() => Ok(true),
        Err(error) => Err(error),
    }
}

impl<M: HostedMachine> Cluster<M> {
    /// Reports a message that has arrived intact, but that [`decode_message`](DurableMachine::decode_message)
    /// has refused. If the sender is the leader of this node, the node cannot follow that leader, and stops.
    pub fn handle_undecodable(&mut self, now: Instant, from: NodeId, bytes: &[u8]) {
        let Some((member, machine)) = self.running(now) else { return };
        let Some((&MACHINE_MESSAGE, body)) = bytes.split_first() else { return };
        let Some((session, _)) = body.split_first_chunk() else { return };
        let Some(sender) = member.node.sender(from, u64::from_le_bytes(*session)) else { return };

        let leader = machine.as_group().and_then(|group| group.group_status().leader);
        // Rule cluster.undecodable.leader: Only its leader can make a node stop.
        // Without this check, any peer could stop this node by sending garbage.
        let is_leader = leader == Some(sender);
        if is_leader {
            member.node.stop(Stop::Rejected(Rejection::Undecodable(sender)));
        }
    }
}

#[deny(clippy::missing_trait_methods)]
impl<M: HostedMachine> DurableMachine for Cluster<M> {
    type Settings = Settings<M>;

    fn unrestored(settings: &Settings<M>, now: Instant) -> Self {
        Self::new(settings.clone(), now)
    }

    /// Reads all records into memory first. The machines cannot be restored without the node's identity,
    /// which may be in the last record.
    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        let State::Unrestored(settings) = &self.state else { unreachable!("a machine is restored once") };
        settings.members.check()?;

        let mut contents = Contents::default();
        let read_result = contents.read(stored);
        // `process` has to differ between runs. Mixing in the last stored incarnation achieves that even if
        // the seed repeats.
        let last_incarnation = contents.node.as_ref().map_or(0, |record| record.lineage.incarnation().get());
        let process = mix(mix(mix(seed) ^ last_incarnation) ^ self.now.as_micros());

        self.state = match &settings.members {
            Members::Fixed { cluster, id, peers } => {
                read_result?;
                // Fixed members never upgrade, so the highest version lets all requests through.
                let identity = Identity::first(*cluster, *id, &BTreeMap::new(), u8::MAX);
                let peers = Peers::fixed(*id, peers, mix(process ^ id.get()));
                settings.start_fixed(identity, peers, contents, self.now)?
            }
            Members::Managed(config) => {
                let process = mix(process ^ super::address_id(&config.node.address).get());
                settings.start_managed(config, contents, read_result, process, self.now)?
            }
        };
        self.tick();
        Ok(())
    }

    fn encode_message(message: &Self::Message<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        let mut encode_header = |tag: u8, session: &u64| encode(&(tag, session.to_le_bytes()), sink);
        match message {
            Message::Greeting(greeting) => encode(&(GREETING_MESSAGE, &**greeting), sink),
            Message::Machine { session, message } => {
                encode_header(MACHINE_MESSAGE, session)?;
                M::encode_message(message, sink)
            }
            Message::Table { session, message } => {
                encode_header(TABLE_MESSAGE, session)?;
                TableGroup::encode_message(message, sink)
            }
            Message::Digest { session, digest } => {
                encode_header(DIGEST_MESSAGE, session)?;
                encode(digest, sink)
            }
            Message::Admin { session, message } => {
                encode_header(ADMIN_MESSAGE, session)?;
                encode(message, sink)
            }
        }
    }

    fn decode_message(bytes: &[u8]) -> Result<Self::Message<'_>, Malformed> {
        let (&tag, bytes) = bytes.split_first().ok_or(Malformed::Content)?;
        if tag == GREETING_MESSAGE && bytes.len() <= MAX_GREETING_BYTES {
            return Ok(Message::Greeting(Box::new(decode_exact(bytes)?)));
        }

        let (session, bytes) = bytes.split_first_chunk().ok_or(Malformed::Content)?;
        let session = u64::from_le_bytes(*session);
        match tag {
            MACHINE_MESSAGE => Ok(Message::Machine { session, message: M::decode_message(bytes)? }),
            TABLE_MESSAGE => Ok(Message::Table { session, message: TableGroup::decode_message(bytes)? }),
            DIGEST_MESSAGE => Ok(Message::Digest { session, digest: decode_exact(bytes)? }),
            ADMIN_MESSAGE if bytes.len() <= MAX_ADMIN_BYTES => {
                Ok(Message::Admin { session, message: decode_exact(bytes)? })
            }
            _ => Err(Malformed::Content),
        }
    }

    fn is_urgent(message: &Self::Message<'_>) -> bool {
        match message {
            Message::Machine { message, .. } => M::is_urgent(message),
            // The cluster's own messages are small, and must not wait behind the data of the application.
            Message::Greeting(_) | Message::Table { .. } | Message::Digest { .. } | Message::Admin { .. } => {
                true
            }
        }
    }

    fn encode_record(record: &Self::Record<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        match record {
            Record::Machine(record) => {
                sink.put(&[MACHINE_TAG])?;
                M::encode_record(record, sink)
            }
            Record::Table(record) => {
                sink.put(&[TABLE_TAG])?;
                TableGroup::encode_record(record, sink)
            }
            Record::Node(record) => encode(&(NODE_TAG, VERSION + record.level.get(), record), sink),
        }
    }

    fn record_kind<'r>(record: &'r Self::Record<'_>) -> RecordKind<'r> {
        match record {
            Record::Machine(record) => M::record_kind(record),
            Record::Table(record) => TableGroup::record_kind(record).in_group(TABLE_GROUP),
            Record::Node(_) => RecordKind::Checkpoint { snapshot: None },
        }
    }

    fn record_group(record: &Self::Record<'_>) -> GroupId {
        match record {
            Record::Machine(record) => M::record_group(record),
            Record::Table(_) => TABLE_GROUP,
            Record::Node(_) => NODE_GROUP,
        }
    }

    fn checkpoint(&mut self, now: Instant) {
        if let Some((_, machine)) = self.running(now) {
            machine.checkpoint(now);
        }
        self.checkpoint_group(now, TABLE_GROUP);
        self.checkpoint_group(now, NODE_GROUP);
    }

    fn checkpoint_group(&mut self, now: Instant, group: GroupId) {
        let Some((member, machine)) = self.running(now) else { return };
        match group {
            NODE_GROUP => member.node.save(),
            TABLE_GROUP => {
                if let Some(controller) = &mut member.controller {
                    controller.table_mut().checkpoint(now);
                }
            }
            _ => machine.checkpoint_group(now, group),
        }
    }

    fn stored_types(version: u8) -> crate::codec::StoredTypes {
        M::stored_types(version)
    }

    fn active_version(&self) -> u8 {
        self.machine().map_or(1, M::active_version)
    }

    fn set_wall_time(&mut self, time: WallTime) {
        self.set_wall_time(time);
    }

    fn check(&self) -> Result<(), RestoreError> {
        self.machine().map_or(Ok(()), M::check)
    }

    fn free_storage(&mut self, now: Instant) {
        if let Some((_, machine)) = self.running(now) {
            machine.free_storage(now);
        }
        self.checkpoint_group(now, TABLE_GROUP);
        self.checkpoint_group(now, NODE_GROUP);
    }

    fn snapshot_to_write(&self, group: GroupId, last_included: Position) -> Option<&dyn Snapshot> {
        let State::Member(member, machine) = &self.state else { return None };
        match (&member.controller, group) {
            (Some(controller), TABLE_GROUP) => {
                controller.table_group().snapshot_to_write(GroupId::default(), last_included)
            }
            (_, _) => machine.snapshot_to_write(group, last_included),
        }
    }

    fn handle_snapshot_result(
        &mut self,
        now: Instant,
        mut result: SnapshotResult<'_>,
    ) -> Result<(), RestoreError> {
        if let SnapshotResult::Entries { record, .. } = &mut result {
            *record = record.strip_prefix(&[MACHINE_TAG]).unwrap_or_default();
        }
        let Some((member, machine)) = self.running(now) else { return Ok(()) };
        // A node with fixed members cannot rejoin under a new ID, so a damaged snapshot is returned as an
        // error. A managed node records the loss instead.
        let Some(controller) = &mut member.controller else {
            return machine.handle_snapshot_result(now, result);
        };

        let handled = match result.split_group() {
            (TABLE_GROUP, result) => controller.table_mut().handle_snapshot_result(now, result),
            (_, _) => machine.handle_snapshot_result(now, result),
        };
        if is_damage(handled)? {
            member.node.lose(Loss::Damaged);
        }
        Ok(())
    }

    fn restore(
        settings: &Self::Settings,
        seed: u64,
        now: Instant,
        stored: StoredState<'_, impl Records>,
    ) -> Result<Self, RestoreError> {
        let mut machine = Self::unrestored(settings, now);
        machine.restore_in_place(seed, stored)?;
        Ok(machine)
    }
}

#[deny(clippy::missing_trait_methods)]
impl<M: HostedMachine> HostedMachine for Cluster<M> {
    type Outcome = Outcome<M::Outcome>;

    fn request_lane(message: &Self::Message<'_>) -> Option<Lane> {
        match message {
            Message::Machine { message, .. } => M::request_lane(message),
            Message::Greeting(_) | Message::Table { .. } | Message::Digest { .. } | Message::Admin { .. } => {
                None
            }
        }
    }

    fn for_each_named_node(message: &Self::Message<'_>, visit: impl FnMut(NodeId)) {
        if let Message::Machine { message, .. } = message {
            M::for_each_named_node(message, visit);
        }
    }

    fn outcome(event: Self::Event<'_>) -> Result<(Self::Ticket, Self::Outcome), Self::Event<'_>> {
        match event {
            Event::Machine(event) => match M::outcome(event) {
                Ok((ticket, outcome)) => Ok((Ticket::Machine(ticket), Outcome::Machine(outcome))),
                Err(event) => Err(Event::Machine(event)),
            },
            Event::Completed(ticket, result) => Ok((ticket, Outcome::Cluster(result))),
            other => Err(other),
        }
    }

    fn immediate_outcome(ticket: &Self::Ticket) -> Option<Self::Outcome> {
        match ticket {
            Ticket::Machine(ticket) => M::immediate_outcome(ticket).map(Outcome::Machine),
            Ticket::Done => Some(Outcome::Cluster(Ok(()))),
            Ticket::Operation(_) | Ticket::Init | Ticket::HandOver => None,
        }
    }

    fn explain_refusal(refusal: &Self::Refusal) -> Option<&dyn Display> {
        match refusal {
            Refusal::Machine(refusal) => M::explain_refusal(refusal),
            Refusal::Cluster(refusal) => Some(&refusal.reason),
        }
    }

    fn problem<'e>(event: &'e Self::Event<'_>) -> Option<&'e dyn Display> {
        match event {
            Event::Machine(event) => M::problem(event),
            Event::Problem(problem) => Some(problem),
            _ => None,
        }
    }

    fn pace(&mut self) -> bool {
        let Some((_, machine)) = self.running(self.now) else { return false };
        machine.pace()
    }

    /// The cluster itself decides whether its store may be an old copy, and then tells its machine.
    fn distrust_store(&mut self) {}

    /// Only the cluster steers the log of its machine.
    fn as_group(&mut self) -> Option<&mut dyn crate::machine::group::Group> {
        None
    }
}
