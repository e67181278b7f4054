//! Two releases of an application that share a log: copies change from one to the other and back, until the
//! upgrade is finished. Without the code of an old release, the new one stands in for it.

use super::claims::Since;
use super::commands::{self, Step};
use super::copies::{Copies, Flaw, Instance, Observation, first_difference};
use super::erased::{Application, Command, Data, Reply};
use super::{Checkable, answer_of, failed};
use crate::base::directory::Scratch;
use crate::base::laws;
use crate::base::panics;
use crate::{BrokenInvariant, ensure};
use quorate::codec::Schema;
use quorate::exactly_once::sequencer::{Build, Schemas};
use quorate::{EntryMeta, Event};
use std::ops::Range;

/// Only this many earlier versions are tried.
const MAX_VERSIONS: u8 = 8;

/// One node.
enum Release {
    Old(Instance),
    New(Instance),
}

/// When a node changes its release, before the upgrade is finished.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Schedule {
    /// It has applied the whole log with the new release.
    First,
    /// It is upgraded at the last moment.
    Last,
    /// The same, but always through a snapshot.
    Restoring,
    /// It goes forth and back after each command.
    Alternating,
}

pub(super) fn examine(copies: &Copies, old: &'static Application, steps: &[Step]) -> Option<Flaw> {
    if let Some(change) = &copies.changed_type {
        let seen = vec![Observation::default(); steps.len() + 1];
        return Some(Flaw::new(BrokenInvariant::new(laws::SHARED_TYPES, change), steps.to_vec(), vec![seen]));
    }
    compare(copies, old, steps, old.version, &[Schedule::Last, Schedule::Alternating])
}

/// The reason for which a cluster of `Old` would refuse to start a node of `New`.
pub(super) fn changed_type<Old: Checkable, New: Checkable>() -> Option<String> {
    // A `Deserialize` may panic at the values that the probe of a schema makes up.
    let [old, new] = panics::catch(|| Ok([build_of::<Old>(), build_of::<New>()])).ok()?;

    let mut stored = std::iter::once(&new.command).chain(new.states.iter().flatten());
    if let Err(marker) = stored.try_for_each(|schema| schema.check_markers(new.release)) {
        return Some(marker.to_string());
    }
    let recorded = Schemas::default().with_build(&old, old.release)?;
    recorded.check(&new).err().map(|mismatch| mismatch.to_string())
}

fn build_of<A: Checkable>() -> Build {
    Build {
        release: A::VERSION,
        command: Schema::of::<A::Command>("Command"),
        states: (1..=A::VERSION).map(A::schema).collect(),
        accepted_changes: A::ACCEPTED_CHANGES,
    }
}

/// The law of versions: a restart from a snapshot changes nothing while an earlier version is active.
pub(super) fn examine_versions(copies: &Copies, steps: &[Step]) -> Option<Flaw> {
    // A single command would leave no entry to the earlier version.
    let mut versions = earlier_versions(copies).filter(|_| steps.len() > 1);
    let schedules = [Schedule::Restoring, Schedule::Alternating];
    let mut flaw =
        versions.find_map(|version| compare(copies, copies.application, steps, version, &schedules))?;
    if [laws::SAME_RELEASES, laws::SHARED_TYPES].contains(&flaw.broken.invariant) {
        flaw.broken.invariant = laws::OLD_SNAPSHOT;
    } else {
        flaw.broken.detail += "\n  The copy has begun at an earlier version: see `earliest_version`.";
    }
    Some(flaw)
}

pub(super) fn earlier_versions(copies: &Copies) -> Range<u8> {
    copies.earliest_version.unwrap_or(1).max(copies.application.version.saturating_sub(MAX_VERSIONS))
        ..copies.application.version
}

/// Finishes the upgrade in the middle of the commands, or before the last one.
fn compare(
    copies: &Copies,
    old: &'static Application,
    steps: &[Step],
    old_version: u8,
    schedules: &[Schedule],
) -> Option<Flaw> {
    let steps = &steps[..steps.len().min(40)];
    [steps.len() / 2, steps.len().checked_sub(1)?].into_iter().find_map(|old_steps| {
        let observe = |schedule| {
            let mut seen = vec![Observation::default()];
            let result =
                panics::catch(|| follow(copies, old, steps, (old_version, old_steps, schedule), &mut seen));
            seen.resize(steps.len() + 1, Observation::default());
            (seen, result.err())
        };
        let (first, broken) = observe(Schedule::First);
        schedules.iter().find_map(|&schedule| {
            let (second, also_broken) = observe(schedule);
            let when = |detail| {
                format!("{detail}\n  The upgrade from version {old_version} follows command {old_steps}.")
            };
            let difference = || {
                Some(BrokenInvariant::new(laws::SAME_RELEASES, when(first_difference(&first, &second)?.1)))
            };
            let broken = broken.clone().or(also_broken).or_else(difference)?;
            Some(Flaw::new(broken, steps.to_vec(), vec![first.clone(), second]))
        })
    })
}

fn follow(
    copies: &Copies,
    old: &'static Application,
    steps: &[Step],
    (old_version, old_steps, schedule): (u8, usize, Schedule),
    seen: &mut Vec<Observation>,
) -> crate::Check {
    copies.begin(steps);
    let mut node = match schedule {
        Schedule::First => Release::New(Instance::open(copies.application)?),
        Schedule::Last | Schedule::Restoring | Schedule::Alternating => Release::Old(Instance::open(old)?),
    };
    let mut last = commands::origin(1);
    for (at, step) in steps.iter().enumerate() {
        copies.note_call();
        let is_old = matches!(node, Release::Old(_));
        if is_old && at == old_steps || schedule == Schedule::Alternating && (1..old_steps).contains(&at) {
            // A state on disk passes to another release in its files, or in a snapshot for another node.
            let keeps_files = at % 4 < 2 && schedule != Schedule::Restoring;
            node = match node {
                Release::Old(copy) => Release::New(pass_on(copy, copies.application, last, keeps_files)?),
                Release::New(copy) => Release::Old(pass_on(copy, old, last, keeps_files)?),
            };
        }

        let version = if at < old_steps { old_version } else { copies.application.version };
        let entry = EntryMeta { version, ..step.entry_at(last, last.time.after(step.gap())) };
        // The cluster refuses a command of a later version.
        let command =
            Some(&step.command).filter(|command| (copies.application.version_of)(command) <= entry.version);
        let observation = match &mut node {
            Release::Old(old) => {
                let command = convert(
                    command.map(|it| &**it),
                    entry.version,
                    |version, bytes| old.application.decode_command(version, bytes),
                    "the old release cannot decode a command",
                )?;
                let (reply, events) = apply(old, (last, entry), command.as_ref())?;
                let reply = convert(
                    reply.as_deref(),
                    old.application.version,
                    copies.application.decode_reply,
                    "the new release cannot decode a reply",
                )?;
                Observation { reply: format!("{:?}", (reply, events)), ..Observation::at(entry) }
            }
            Release::New(new) => {
                let (reply, events) = apply(new, (last, entry), command)?;
                // Under the old version, only a digest of the state is noted.
                let since = if at > old_steps { Since::command(seen) } else { Since::Unknown };
                for claim in copies.claims.iter().filter(|_| at >= old_steps) {
                    copies.check_claim(claim, &*new.state, entry, command.zip(reply.as_ref()), since)?;
                }
                let reply = format!("{:?}", (reply, events));
                let digest = new.state.digest(entry.version).map_err(failed("digest"))?;
                let text = (at >= old_steps).then(|| copies.inspect(&*new.state, since)).transpose()?;
                let state = text.filter(|text| !text.is_empty());
                let state = state.or(digest.map(|digest| format!("Digest({digest})")));
                Observation { reply, state, ..Observation::at(entry) }
            }
        };
        seen.push(observation);
        last = entry;
    }
    Ok(())
}

/// Applies and commits the entry that follows another one.
fn apply(
    copy: &mut Instance,
    (last, entry): (EntryMeta, EntryMeta),
    command: Option<&Command>,
) -> Result<(Option<Reply>, Vec<Event>), BrokenInvariant> {
    copy.migrate(last.version, entry)?;
    copy.state.tick(entry).map_err(failed("tick"))?;
    let answer = command.map(|command| answer_of(copy.state.apply(entry, command))).transpose()?;
    let reply = answer.and_then(Result::ok);
    let events = copy.state.take_events();
    copy.commit(entry.index).map(|()| (reply, events))
}

fn pass_on(
    mut from: Instance,
    application: &'static Application,
    last: EntryMeta,
    keeps_files: bool,
) -> Result<Instance, BrokenInvariant> {
    let unreadable = |error| {
        let (from, to, version) = (from.application.version, application.version, last.version);
        BrokenInvariant::new(
            laws::SHARED_TYPES,
            format!("release {to} cannot read the state of release {from} at version {version}: {error}"),
        )
    };
    if keeps_files && from.application.is_durable && application.is_durable {
        let Instance { state, committed, directory, .. } = from;
        drop(state);
        let state = (application.open)(directory.as_ref().map(Scratch::path).expect("it is on disk"))
            .map_err(unreadable)?;
        ensure(state.applied() == committed, laws::SHARED_TYPES, || {
            format!("`applied` is {}, not {committed}", state.applied())
        })?;
        return Ok(Instance { application, state, committed, directory });
    }
    let mut bytes = Vec::new();
    from.state.snapshot(last.version).and_then(|write| write(&mut bytes)).map_err(unreadable)?;
    let mut to = Instance::restore(application, last.version, &bytes).map_err(unreadable)?;
    to.commit(last.index).map(|()| to)
}

/// The value that the other release decodes.
fn convert<T>(
    value: Option<&dyn Data>,
    version: u8,
    decode: impl Fn(u8, &[u8]) -> Option<T>,
    failure: &str,
) -> Result<Option<T>, BrokenInvariant> {
    let Some(value) = value else { return Ok(None) };
    let decoded = value.to_bytes(version).and_then(|bytes| decode(version, &bytes));
    decoded.map(Some).ok_or_else(|| BrokenInvariant::new(laws::SHARED_TYPES, failure))
}
