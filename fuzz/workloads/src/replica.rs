//! Replicas as programs run them, with a state in memory or on disk.

mod succession;

use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::{CommandIndex, EntryMeta, Event, FrozenDigest, Rng, State, Timestamp, WallTime, codec};
use quorate_node::replica::{
    DamagedState, EncodingCheck, SnapshotCost, StateCopy, StateError, StateMachine, StateWriter,
};
use quorate_sim::{Fault, Outcome, Simulation, check};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Connections keep their bytes whole and in order, and the node itself decides when it writes and polls.
pub(super) const NOT_OF_REPLICAS: &[Fault] = {
    use Fault::*;
    &[
        Duplicated,
        DuplicatedLate,
        Reordered,
        BitsFlipped,
        Truncated,
        Joined,
        DamageRejected,
        ForeignRejected,
        StrayRejected,
        Overflowed,
        CutOff,
        KindDropped,
        Aimed,
        CheckpointRequested,
        CrashBeforeWrite,
        CrashBeforeDurable,
        CrashBeforeReceipt,
        CrashAmongOutputs,
        TornTail,
        SyncBatched,
        SyncsOverlapped,
        ReceiptDelayed,
        LazyPoll,
        PartialDrain,
        WokenEarly,
        ClockJumped,
    ]
};

/// A quarter of the seeds have an operator.
fn has_operator(simulation: &Simulation) -> bool {
    let faults = simulation.faults();
    // No scenario cuts the power after the operator's last action, so a lying disk might go unnoticed.
    matches!(simulation.seed() % 8, 5 | 6) && !faults.disk.loses_synced_writes || !faults.actions.is_empty()
}

pub(super) fn prepare(simulation: Simulation) -> Simulation {
    let factor = if has_operator(&simulation) { 4 } else { 1 };
    simulation.for_replicas().stretched(factor)
}

/// Without an operator, even seeds keep the state in memory, and odd ones on disk.
pub(super) fn run(simulation: Simulation) -> Outcome {
    if has_operator(&simulation) {
        succession::run(simulation)
    } else if simulation.seed().is_multiple_of(2) {
        check::<Digest>()
            .earliest_version(1)
            .compare(|state| (state.hash, state.alarm, state.appointment, state.migrated))
            .simulate(simulation)
    } else {
        check::<DigestOnDisk>().earliest_version(1).compare(|state| state.committed.1).simulate(simulation)
    }
}

/// A hash of all commands, and of the times at which their alarms have rung.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Digest {
    hash: u64,
    alarm: Option<Timestamp>,
    appointment: Option<WallTime>,
    /// Since version 2: the sum of the indexes at which migrations have run.
    migrated: u64,
    /// Since version 2: the commands since the last migration. Before, it depends on the last restore.
    commands: u64,
}

impl State for Digest {
    const VERSION: u8 = 3;
    /// A number, which may set the alarm, and bytes that only take space.
    type Command = (u8, Vec<u8>);
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, (number, _): &Self::Command) -> u64 {
        self.hash = Rng::new(self.hash ^ self.migrated ^ u64::from(*number)).next();
        self.commands += 1;
        if self.hash.is_multiple_of(4) {
            self.alarm = Some(entry.time.after(Duration::from_millis((self.hash % 900).saturating_sub(200))));
        }
        if self.hash % 8 == 1 {
            self.appointment = Some(entry.wall_time.after(Duration::from_millis(self.hash % 900)));
        }
        self.hash
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.alarm
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.appointment
    }

    fn tick(&mut self, entry: EntryMeta) {
        if self.alarm.take_if(|alarm| *alarm <= entry.time).is_some() {
            self.hash = Rng::new(self.hash ^ entry.time.as_micros()).next();
        }
        if self.appointment.take_if(|time| *time <= entry.wall_time).is_some() {
            self.hash = Rng::new(self.hash ^ entry.index.get()).next();
        }
    }

    fn version_of((number, _): &Self::Command) -> u8 {
        if *number % 64 == 63 { 2 } else { 1 }
    }

    fn migrate(&mut self, entry: EntryMeta) {
        (self.migrated, self.commands) = (self.migrated + entry.index.get(), 0);
    }

    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        if version < 2 {
            codec::encode(&(self.hash, self.alarm, self.appointment), sink)
        } else {
            codec::encode(self, sink)
        }
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        let first = |(hash, alarm, appointment)| Self { hash, alarm, appointment, migrated: 0, commands: 0 };
        if version < 2 { codec::decode_exact(bytes).map(first) } else { codec::decode_exact(bytes) }
    }
}

/// The same in a file.
#[derive(Debug)]
struct DigestOnDisk {
    file: PathBuf,
    working: Digest,
    committed: (CommandIndex, Digest),
}

#[deny(clippy::missing_trait_methods)]
impl StateMachine for DigestOnDisk {
    const IS_DURABLE: bool = true;
    const VERSION: u8 = <Digest as State>::VERSION;
    type Command = <Digest as State>::Command;
    type Reply = u64;

    fn open(directory: &Path) -> Result<Self, StateError> {
        let file = directory.join("digest");
        let committed: (CommandIndex, Digest) =
            if file.exists() { codec::decode_exact(&fs::read(&file)?)? } else { Default::default() };
        Ok(Self { file, working: committed.1, committed })
    }

    fn schema(version: u8) -> Option<codec::Schema> {
        Digest::schema(version)
    }

    fn declared_tables() -> Vec<codec::Schema> {
        Vec::new()
    }

    fn stored_tables(&self) -> Option<quorate_node::replica::StoredTables> {
        None
    }

    fn applied(&self) -> CommandIndex {
        self.committed.0
    }

    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> Result<u64, StateError> {
        Ok(State::apply(&mut self.working, entry, command))
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.working.alarm
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.working.appointment
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        State::tick(&mut self.working, entry);
        Ok(())
    }

    fn version_of(command: &Self::Command) -> u8 {
        <Digest as State>::version_of(command)
    }

    fn migrate(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        State::migrate(&mut self.working, entry);
        Ok(())
    }

    fn digest(&self, _: u8) -> Result<Option<u64>, StateError> {
        Ok(State::digest(&self.committed.1))
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
        self.committed = (applied, self.working);
        Ok(fs::write(&self.file, encoded(&self.committed)?)?)
    }

    fn may_commit_durably(&self) -> bool {
        true
    }

    fn sync(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    fn snapshot(&mut self, _: u8) -> Result<StateWriter, StateError> {
        let bytes = encoded(&self.committed.1)?;
        Ok(Box::new(move |to| Ok(to.write_all(&bytes)?)))
    }

    fn restore(directory: &Path, _: u8, from: &mut dyn Read) -> Result<Self, StateError> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        Ok(Self { working: codec::decode_exact(&bytes)?, ..Self::open(directory)? })
    }

    fn default_name() -> String {
        "DigestOnDisk".into()
    }

    fn take_events(&mut self) -> Vec<Event> {
        State::take_events(&mut self.working)
    }

    fn snapshot_cost(&self, _: u8) -> SnapshotCost {
        SnapshotCost::Low
    }

    fn freeze_digest(&self, _: u8) -> Option<FrozenDigest> {
        None
    }

    fn copy_once(&mut self, version: u8, needs_writer: bool) -> Result<StateCopy, StateError> {
        StateCopy::separately(self, version, needs_writer)
    }

    fn encoding_check(&self, _: u8) -> Option<EncodingCheck> {
        None
    }

    fn damage(&self) -> Option<DamagedState> {
        None
    }

    fn shrink(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    fn size_bytes(&self, _: u8) -> Option<u64> {
        None
    }
}

fn encoded(value: &impl Serialize) -> Result<Vec<u8>, StateError> {
    let mut bytes = Vec::new();
    codec::encode(value, &mut bytes)?;
    Ok(bytes)
}
