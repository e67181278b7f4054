//! Replicas as programs run them, with a state in memory or on disk.

mod succession;

use quickcheck::{Arbitrary, Gen};
use quorate::{CommandIndex, EntryMeta, Event, FrozenDigest, Rng, Since, State, Timestamp, WallTime, codec};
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
            .compare(|state| (state.hash, state.timers.alarm, state.timers.appointment, state.migrated))
            .simulate(simulation)
    } else {
        check::<DigestOnDisk>().earliest_version(1).compare(|state| state.committed.1).simulate(simulation)
    }
}

/// A hash of all commands, and of the times at which their alarms have rung.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Digest {
    hash: u64,
    timers: Timers,
    /// The sum of the indexes at which migrations have run.
    #[serde(with = "Since::<2>")]
    migrated: u64,
    /// Until version 2 is active, this depends on the last restore. So does `rung` until version 3.
    #[serde(with = "Since::<2>")]
    commands: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Timers {
    alarm: Option<Timestamp>,
    #[serde(with = "Since::<3>")]
    rung: u32,
    appointment: Option<WallTime>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Command {
    /// It may set the alarm.
    number: u8,
    #[serde(with = "Since::<3>")]
    salt: u8,
    /// It only takes space.
    padding: Vec<u8>,
}

impl Arbitrary for Command {
    fn arbitrary(random: &mut Gen) -> Self {
        let (number, padding) = Arbitrary::arbitrary(random);
        Self { number, salt: if number % 64 == 62 { u8::arbitrary(random) } else { 0 }, padding }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Reply {
    #[serde(with = "Since::<2>")]
    commands: u64,
    hash: u64,
}

impl State for Digest {
    const VERSION: u8 = 3;
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Reply {
        self.commands += 1;
        let commands = if entry.version >= 2 { self.commands } else { 0 };
        let rung = if entry.version >= 3 { self.timers.rung } else { 0 };
        let input = u64::from(u16::from_le_bytes([command.number, command.salt]));
        self.hash = Rng::new(self.hash ^ self.migrated ^ input ^ u64::from(rung)).next();

        if self.hash.is_multiple_of(4) {
            let delay = Duration::from_millis((self.hash % 900).saturating_sub(200));
            self.timers.alarm = Some(entry.time.after(delay));
        }
        if self.hash % 8 == 1 {
            self.timers.appointment = Some(entry.wall_time.after(Duration::from_millis(self.hash % 900)));
        }
        Reply { commands, hash: self.hash }
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.timers.alarm
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.timers.appointment
    }

    fn tick(&mut self, entry: EntryMeta) {
        if self.timers.alarm.take_if(|alarm| *alarm <= entry.time).is_some() {
            self.hash = Rng::new(self.hash ^ entry.time.as_micros()).next();
            self.timers.rung += 1;
        }
        if self.timers.appointment.take_if(|time| *time <= entry.wall_time).is_some() {
            self.hash = Rng::new(self.hash ^ entry.index.get()).next();
        }
    }

    fn version_of(command: &Command) -> u8 {
        if command.number % 64 == 63 { 2 } else { 1 }
    }

    fn migrate(&mut self, entry: EntryMeta) {
        self.migrated += entry.index.get();
    }
}

/// The same in a file, which always has all fields.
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
    type Reply = Reply;

    fn open(directory: &Path) -> Result<Self, StateError> {
        let file = directory.join("digest");
        let committed: (CommandIndex, Digest) = if file.exists() {
            codec::decode_in(Self::VERSION, &fs::read(&file)?)?
        } else {
            Default::default()
        };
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

    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> Result<Reply, StateError> {
        Ok(State::apply(&mut self.working, entry, command))
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.working.timers.alarm
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.working.timers.appointment
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        State::tick(&mut self.working, entry);
        Ok(())
    }

    fn version_of(command: &Self::Command) -> u8 {
        <Digest as State>::version_of(command)
    }

    fn migrate(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        quorate::Application::migrate(&mut self.working, entry);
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
        Ok(Self { working: codec::decode_in(Self::VERSION, &bytes)?, ..Self::open(directory)? })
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
