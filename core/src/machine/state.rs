//! The short way to a replicated application: a type that serde encodes, and a function that applies a
//! command.

use crate::codec::{self, BufferFull, Malformed, Sink};
use crate::{Application, EntryMeta, LimitsHash, Timestamp, WallTime};
use core::fmt::Debug;
use serde::{Serialize, de::DeserializeOwned};

/// State in memory that every node of a cluster holds. `Replica` of `quorate-tokio` and of `quorate-threads`
/// runs it, and it is an [`Application`] for all other drivers.
///
/// **It has to be deterministic.** The same commands at the same times give the same state and the same
/// replies on every node. So they depend on no clock, no randomness and no iteration order of a hash map.
///
/// **[`apply`](Self::apply) must not block**, and neither must the other methods: no I/O, no sleep, no
/// `block_on` or `blocking_send`. They may run on a thread of the async runtime, and all later commands wait.
/// To act on a command outside the state, return an event from `take_events`. A `Replica` passes it to its
/// watchers, and your own loop gets it as `replicated::Event::Emitted`.
///
/// ```
/// use quorate::{EntryMeta, State};
/// use std::collections::HashMap;
///
/// #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
/// struct Seats(HashMap<u32, String>);
///
/// impl State for Seats {
///     type Command = (u32, String);
///     type Reply = bool;
///
///     /// Reserves a seat, unless another guest has it.
///     fn apply(&mut self, _: EntryMeta, (seat, guest): &(u32, String)) -> bool {
///         self.0.entry(*seat).or_insert_with(|| guest.clone()) == guest
///     }
/// }
///
/// let mut seats = Seats::default();
/// assert!(seats.apply(EntryMeta::default(), &(7, "Ann".into())));
/// assert!(!seats.apply(EntryMeta::default(), &(7, "Bob".into())));
/// ```
///
/// # Laws
///
/// `quorate_sim::check` tests these.
///
/// - **A tick before the [`deadline`](Self::deadline), or without one, changes nothing.** It may record the
///   time and the index of its entry, and do work that is due by [`EntryMeta::wall_time`]. Such work waits
///   for the next entry, unless [`wall_deadline`](Self::wall_deadline) names it. A state that names a time of
///   day has to name the earliest one.
/// - **A tick at a deadline moves it**, to a later time or to `None`. A tick may do a bounded part of the
///   work, if further ticks at the same time finish it. No timer repeats for ever in less than a millisecond.
///   Up to 1,000 further ticks for one deadline follow at once, except on a board.
/// - **[`decode`](Self::decode) undoes [`encode`](Self::encode) for each version**, while that version is
///   active. Only a field of a later version may be lost, if it has a marker or [`migrate`](Self::migrate)
///   sets it.
/// - **The value is the whole state.** A new process that decodes it acts as the old one. A `static` may hold
///   metrics or a cache, but nothing that changes a state or a reply.
///
/// # Upgrades
///
/// Nodes are upgraded one after the other, so two releases share a log for a while, and a restart applies old
/// commands with new code. A release that changes anything raises [`VERSION`](Self::VERSION). Then:
///
/// - [`apply`](Self::apply) acts as the old release did while [`EntryMeta::version`] is the old one.
/// - A new command is a variant at the end, which [`version_of`](Self::version_of) names.
/// - A new field is marked with [`Since`](crate::Since). [`migrate`](Self::migrate) may fill it.
/// - After any other change of the fields, [`encode`](Self::encode) and [`decode`](Self::decode) know both
///   layouts.
///
/// Each node can go back until the upgrade is finished, which needs all nodes. A `Replica` refuses to run
/// with types that would misread the commands or the state of its cluster.
pub trait State: Debug + Default + Serialize + DeserializeOwned + 'static {
    /// The version of this release, from 1 on.
    const VERSION: u8 = 1;

    /// Overrides false alarms about changed types. Each item quotes one change from a refusal, such as
    /// ``"`State.low` has moved from position 0 to 1"`` after two fields have swapped their names. Stored
    /// bytes are then read with the new type, **whatever they meant before**. Later releases keep the item.
    ///
    /// A `Replica` whose replay gives other results than its last run also quotes an item. That one lets the
    /// node replace those results, and is needed for one start.
    const ACCEPTED_CHANGES: &'static [&'static str] = &[];

    /// A request to change the state. Any type that [postcard can decode again](codec::round_trip).
    type Command: Clone + Debug + Serialize + DeserializeOwned + 'static;
    /// The result of a command.
    type Reply: Clone + Debug + Serialize + DeserializeOwned + 'static;

    /// Executes a command. `entry` holds [its index](EntryMeta::index) and the cluster time.
    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> Self::Reply;

    /// The first version of the application that supports this command.
    fn version_of(_command: &Self::Command) -> u8 {
        1
    }

    /// The time at which [`tick`](Self::tick) has work to do, such as the expiry of a lease.
    fn deadline(&self) -> Option<Timestamp> {
        None
    }

    /// The time of day at which [`tick`](Self::tick) has work to do, such as a report at 03:00. The work is
    /// due once [`EntryMeta::wall_time`] has reached it. If that time passes during an outage, the tick
    /// follows as soon as there is a leader. Boards have no time of day, and ignore this deadline.
    fn wall_deadline(&self) -> Option<WallTime> {
        None
    }

    /// Executes what is due at `entry.time`. Called before each command, and when a deadline has passed.
    /// A tick is a log entry, so it needs a majority, as a command does. Take the IDs of what it creates from
    /// a counter, because [its index](EntryMeta::index) may be shared.
    fn tick(&mut self, _entry: EntryMeta) {}

    /// Brings the state from the previous version to `entry.version`. All nodes call it once for each version
    /// from 2 on, in the entry that finishes the upgrade, and before anything else of that entry. A new
    /// cluster goes through all versions in its first entry. A bare node with managed members starts at the
    /// `version` in its settings. Your own loop finishes a later upgrade with
    /// [`Replicated::upgrade`](crate::Replicated::upgrade).
    fn migrate(&mut self, _entry: EntryMeta) {}

    /// Returns the events that the last entry has caused, in a command, a timer or a migration. Collect them
    /// in a field that serde skips.
    #[cfg(feature = "alloc")]
    fn take_events(&mut self) -> alloc::vec::Vec<crate::Event> {
        alloc::vec::Vec::new()
    }

    /// A hash that replicas compare now and then, or `None` to compare only replies. By default it is the
    /// [digest](codec::digest) of all that serde encodes. Commands wait while it is computed, unless the
    /// state [freezes](Self::freeze).
    fn digest(&self) -> Option<u64> {
        Some(codec::state_digest(self))
    }

    /// Returns a copy that another thread encodes and hashes while commands continue. If a clone is cheap, as
    /// that of a persistent map is, return `Some(Box::new(self.clone()))`. Later commands must not change the
    /// copy, as they would through a shared `Mutex`.
    #[cfg(feature = "alloc")]
    fn freeze(&self) -> Option<crate::Frozen<Self>> {
        None
    }

    /// Encodes the state so that the release of `version` can read it. `version` is the active version, so no
    /// later migration has run. Override `encode` and `decode` for a change that [`Since`](crate::Since) does
    /// not cover, and call [`codec::encode_in`] and [`codec::decode_in`] there.
    ///
    /// # Errors
    /// The sink is full.
    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        // A first release has no marked field, and so needs no code for one.
        if Self::VERSION > 1 { codec::encode_in(version, self, sink) } else { codec::encode(self, sink) }
    }

    /// Decodes what [`encode`](Self::encode) has written for `version`, in this release or another one.
    ///
    /// # Errors
    /// The bytes do not encode such a state. They may be empty.
    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        let state =
            if Self::VERSION > 1 { codec::decode_in(version, bytes) } else { codec::decode_exact(bytes) };
        #[cfg(feature = "alloc")]
        let state = state.map_err(|error| if bytes.is_empty() { Malformed::EmptyState } else { error });
        state
    }

    /// The schema of the type that [`decode`](Self::decode) reads for `version`, if that is another type than
    /// this one: `Schema::of::<Old>("State")`. Without it, a change within that type goes unnoticed.
    #[cfg(feature = "alloc")]
    fn decoded_schema(_version: u8) -> Option<codec::Schema> {
        None
    }
}

/// A query only waits until the node has applied all earlier commands. Read the state after it.
#[deny(clippy::missing_trait_methods)]
impl<S: State> Application for S {
    const VERSION: u8 = <S as State>::VERSION;
    const ACCEPTED_CHANGES: &'static [&'static str] = <S as State>::ACCEPTED_CHANGES;

    type Command = S::Command;
    type Reply = S::Reply;
    type Query = ();
    type QueryReply = ();
    type Notification = core::convert::Infallible;

    fn apply(&mut self, entry: EntryMeta, command: &S::Command) -> S::Reply {
        State::apply(self, entry, command)
    }

    fn apply_as_root(&mut self, entry: EntryMeta, command: &S::Command) -> S::Reply {
        State::apply(self, entry, command)
    }

    fn version_of(command: &S::Command) -> u8 {
        <S as State>::version_of(command)
    }

    fn migrate(&mut self, entry: EntryMeta) {
        // The lower bound lets the compiler omit the reset for a state without markers.
        let previous_version = entry.version.max(2) - 1;
        // Rule since.reset: All replicas begin a version with the defaults of its new fields.
        reset_later_fields(self, previous_version);
        State::migrate(self, entry);
    }

    fn digest(&self, version: u8) -> Option<u64> {
        // Until the migration runs, replicas may differ in a new field, depending on when each has loaded the
        // old layout. So the state is encoded and decoded in the layout of the active version before it is
        // hashed.
        #[cfg(feature = "alloc")]
        if version < <S as State>::VERSION {
            let mut bytes = alloc::vec::Vec::new();
            self.encode(version, &mut bytes).ok()?;
            return State::digest(&S::decode(version, &bytes).ok()?);
        }

        if version == <S as State>::VERSION { State::digest(self) } else { None }
    }

    #[cfg(feature = "alloc")]
    fn take_events(&mut self) -> alloc::vec::Vec<crate::Event> {
        State::take_events(self)
    }

    fn tick(&mut self, entry: EntryMeta) {
        State::tick(self, entry);
    }

    fn deadline(&self) -> Option<Timestamp> {
        State::deadline(self)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        State::wall_deadline(self)
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.write_snapshot_for(<S as State>::VERSION, sink)
    }

    fn write_snapshot_for(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        sink.put(&[version])?;
        self.encode(version, sink)
    }

    #[cfg(feature = "alloc")]
    fn freeze(&self, version: u8) -> Option<crate::FrozenSnapshot> {
        Some(alloc::boxed::Box::new(FrozenState { copy: State::freeze(self)?, version }))
    }

    #[cfg(feature = "alloc")]
    fn freeze_digest(&self, version: u8) -> Option<crate::FrozenDigest> {
        let copy = State::freeze(self)?;
        Some(alloc::boxed::Box::new(move || Application::digest((*copy).borrow(), version)))
    }

    #[cfg(feature = "alloc")]
    fn passes_dry_run(bytes: &[u8]) -> bool {
        let Some((&version, state)) = bytes.split_first() else { return false };

        // A dry run stands in only for the default `decode`, which alone returns this error.
        // Rule encoding.dry.decode: A state with a `decode` of its own is checked by that method.
        let has_default_decode = matches!(S::decode(version, &[]), Err(Malformed::EmptyState));
        has_default_decode && version <= <S as State>::VERSION && codec::is_decodable::<S>(version, state)
    }

    #[cfg(feature = "alloc")]
    fn schema(version: u8) -> Option<codec::Schema> {
        let decoded_schema = S::decoded_schema(version);
        if decoded_schema.as_ref().is_some_and(|schema| schema.latest_version() == 1) {
            return decoded_schema;
        }

        let mut sample = Sample::default();
        let is_encoded = S::default().encode(version, &mut sample).is_ok();
        let first_item = sample.findings.first_item.filter(|_| is_encoded);

        // The layout of a version is that of this type, unless `encode` or `decode` uses another one.
        let schema = decoded_schema.or_else(|| {
            let writes_own_type = first_item?.0 == core::any::type_name::<S>();
            let reads_own_type =
                || version == <S as State>::VERSION || S::decode(version, &sample.bytes).is_ok();
            (writes_own_type && reads_own_type()).then(|| codec::Schema::of::<S>("State"))
        })?;

        Some(if first_item.is_some_and(|(_, is_in_version)| !is_in_version) {
            schema.stored_without_version()
        } else if version < <S as State>::VERSION {
            schema.in_version(version)
        } else {
            // A marker of an even later version is a mistake, which the host finds here.
            schema
        })
    }

    // Not inlined, so that the temporary copies of the state occupy the stack only during this call.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        let (&version, state) = bytes.split_first().ok_or(Malformed::Content)?;
        if version > <S as State>::VERSION {
            return Err(Malformed::Version(version));
        }

        *self = S::decode(version, state)?;
        Ok(())
    }

    fn restore(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut state = Self::default();
        state.load_snapshot(bytes)?;
        Ok(state)
    }

    fn can_wait(&self, _: &S::Command) -> bool {
        false
    }

    fn batch_len(_: &S::Command) -> usize {
        1
    }

    fn next_notification(&mut self) -> Option<Self::Notification> {
        None
    }

    fn limits(_: u8) -> LimitsHash {
        LimitsHash::NONE
    }
}

/// Resets the marked fields that `version` does not store. A replica that has loaded a snapshot has their
/// defaults, while one that has applied the log has whatever `apply` has put there.
fn reset_later_fields<S: State>(state: &mut S, version: u8) {
    if codec::lossless_version(state) <= version {
        return;
    }

    let mut copy = None;
    let _ = codec::with_encoding(&|sink| state.encode(version, sink), &mut |bytes| {
        copy = S::decode(version, bytes).ok();
        true
    });
    assert!(copy.is_some(), "a state with `Since` decodes again");
    if let Some(copy) = copy {
        *state = copy;
    }
}

/// The encoding of a state, and what the encoder has found in it.
#[cfg(feature = "alloc")]
#[derive(Default)]
struct Sample {
    bytes: alloc::vec::Vec<u8>,
    findings: codec::Findings,
}

#[cfg(feature = "alloc")]
impl Sink for Sample {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.bytes.put(bytes)
    }

    fn findings(&mut self) -> Option<&mut codec::Findings> {
        Some(&mut self.findings)
    }
}

/// A copy of a state, with the version that was active.
#[cfg(feature = "alloc")]
struct FrozenState<S> {
    copy: crate::Frozen<S>,
    version: u8,
}

#[cfg(feature = "alloc")]
impl<S: State> crate::Snapshot for FrozenState<S> {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        (*self.copy).borrow().write_snapshot_for(self.version, sink)
    }
}

#[cfg(all(test, feature = "alloc"))]
mod tests {
    use super::*;

    #[derive(Debug, Default, Serialize, serde::Deserialize)]
    struct Plain(bool);

    impl State for Plain {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, (): &()) {}
    }

    #[derive(Debug, Default, Serialize, serde::Deserialize)]
    struct Strict(bool);

    impl State for Strict {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, (): &()) {}

        fn decode(_: u8, bytes: &[u8]) -> Result<Self, Malformed> {
            let is_set = codec::decode_exact(bytes)?;
            if is_set { Err(Malformed::Content) } else { Ok(Self(is_set)) }
        }
    }

    #[test]
    fn dry_run_does_not_bypass_the_decode_of_a_state() {
        assert!(Plain::passes_dry_run(&[1, 1]));
        assert!(!Plain::passes_dry_run(&[1, 2]));
        assert!(!Strict::passes_dry_run(&[1, 1]));
    }
}
