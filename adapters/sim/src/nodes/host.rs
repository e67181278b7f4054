//! A host with a disk, its faults, and what the checks know about it. Times are in microseconds.

use super::network::Listener;
use super::storage::Watch;
use super::{Disk, Fault, Site};
use crate::base::directory::Image;
use quorate::{ClusterId, CommandIndex, NodeId};
use quorate_disk::memory::MemoryDisk;
use quorate_node::{Clock, Queue};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::task::Waker;

/// A computer. Its faults last until the times in its fields.
#[derive(Default)]
pub struct Host {
    /// Has the name of the application, and its state. The log is on `disk`.
    pub directory: PathBuf,
    /// Has the log. Each end of a process replaces it by what survives.
    pub disk: Arc<MemoryDisk>,
    /// The logs of further nodes, by the numbers that their directories have.
    pub(crate) volumes: BTreeMap<u64, Disk>,
    /// The rate at which all its disks together write, if that is limited.
    pub disk_bytes_per_second: Option<u64>,
    /// The time at which the disks have written all bytes so far, at that rate.
    pub(crate) disk_idle_at: u64,
    pub(crate) state: StateFiles,
    /// Reset at each end of the program.
    pub process: Process,
    /// The version with which the program starts next.
    pub(crate) release: u8,
    /// The number of open sockets.
    pub sockets: usize,
    /// Its program listens so many ports above the first one.
    pub moves: u16,
    /// It answers nothing, not even with a reset.
    pub(crate) is_off: bool,
    /// The time until which nothing arrives at each other host.
    pub cut_until: Vec<u64>,
    /// The time until which neither its event loop nor its jobs run.
    pub paused_until: u64,
    /// The start of a pause after which its event loop has not taken a turn.
    pub(crate) paused_at: Option<u64>,
    /// The time until which no job of a class begins.
    pub(crate) hung_until: BTreeMap<Queue, u64>,
    /// The process gets no descriptors and no threads before this time.
    pub short_until: u64,
    pub(crate) full_until: u64,
    /// Delays each segment from or to this host.
    pub far: Delay,
    /// Delays each turn of the event loop.
    pub slow: Delay,
    /// Delays each job of the disk.
    pub(crate) slow_disk: Delay,
    /// Delays each call of the application.
    pub(crate) slow_application: Delay,
    /// An operator has asked to remove its node.
    pub was_removed: bool,
    /// The last identity that its node has shown.
    pub(crate) member: Option<(ClusterId, NodeId)>,
    /// What the nemesis has done to its data, until that is repaired.
    pub(crate) loss: Option<Loss>,
    /// How the state of its application differs from the right one, or 0.
    pub(crate) alteration: u64,
    /// Its application has given a reply that no replay repeats.
    pub(crate) has_skewed_reply: bool,
}

/// A delay that lasts for a while.
#[derive(Clone, Copy, Default)]
pub struct Delay {
    /// The length of the delay.
    pub micros: u64,
    /// The time at which the delays end.
    pub until: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The state on disk is deleted or damaged. It is repaired once it has synced this entry.
    State(CommandIndex),
    /// The node may give up this identity.
    Identity(Option<(ClusterId, NodeId)>),
}

/// The files of a state on disk.
#[derive(Default)]
pub(crate) struct StateFiles {
    /// The directory that was last opened.
    pub(crate) directory: Option<PathBuf>,
    /// Its files at the last sync, and the last entry in them.
    pub(crate) synced: (Image, CommandIndex),
    /// A restore has begun, and has not reached its sync.
    pub(crate) is_partial: bool,
    /// The next entry finds damage in them, also after a restart.
    pub(crate) is_damaged: bool,
}

/// One run of the program.
#[derive(Default)]
pub struct Process {
    /// The time of its start.
    pub started_at: u64,
    pub(crate) listener: Option<Listener>,
    /// Wakes the task that polls the event loop.
    pub(crate) waker: Option<Waker>,
    /// The listeners and the tasks of further nodes, by port.
    pub(crate) guests: BTreeMap<u16, (Listener, Waker)>,
    /// The volume for the guest that starts next.
    pub(crate) opened_volume: Option<Disk>,
    pub(crate) clock: Option<Clock>,
    pub(crate) storage: Arc<Watch>,
    pub(crate) jobs: BTreeSet<Queue>,
    pub(crate) crash: Option<Crash>,
    /// It loses power once its disk has done this many operations.
    pub(crate) last_operation: Option<usize>,
    pub(crate) fuse: Option<Fuse>,
    /// The version that it runs.
    pub(crate) release: u8,
    /// The mistake of its program. The next process has a corrected one.
    pub(crate) skew: Option<Skew>,
    /// Its disk or its application was made to fail.
    pub has_failed: bool,
    /// Its data directory is lost, or was for a while.
    pub has_lost_directory: bool,
    /// It was asked to shut down.
    pub is_shutting_down: bool,
    /// Lives as long as the state is open.
    pub(crate) open_state: Weak<()>,
    /// The present job of the application has found no open state.
    pub(crate) lacked_state: bool,
    /// A restore has begun, and may have to be repeated.
    pub(crate) is_restore_due: bool,
    /// The calls of the application so far, and how many of them were restores.
    pub(crate) calls: u64,
    pub(crate) restores: u64,
    /// The time that slow requests add to the present job of the application.
    pub(crate) busy_micros: u64,
    /// The last entry that the application has seen.
    pub(crate) applied: CommandIndex,
}

/// A command that is not deterministic, and what it does on one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Skew {
    /// The number of the command.
    pub(crate) command: u64,
    pub(crate) alters_reply: bool,
    pub(crate) alters_state: bool,
}

/// Ends a process after some more calls of its application. Each call counts before and after it.
#[derive(Clone, Copy)]
pub(crate) enum Fuse {
    Crash(u64),
    Failure(u64),
}

/// What the disks had at the moment of a crash. Whatever the process writes while it is dropped is lost.
pub(crate) struct Crash {
    pub(crate) disk: Arc<MemoryDisk>,
    pub(crate) volumes: BTreeMap<u64, Disk>,
    pub(crate) state: Option<Image>,
    /// The time of the next start, unless that comes soon.
    pub(crate) restart_at: Option<u64>,
}

impl Host {
    pub(crate) fn new(directory: PathBuf, hosts: usize) -> Self {
        Self { directory, cut_until: vec![0; hosts], ..Self::default() }
    }
}

impl Delay {
    pub(crate) const fn at(self, now: u64) -> u64 {
        if now < self.until { self.micros } else { 0 }
    }
}

impl Site {
    /// Ends the process of a host, if it has one. Its task cleans up, and starts it again at
    /// `restart_at`, or else soon.
    pub fn crash(&self, at: usize, loses_power: bool, restart_at: Option<u64>) {
        let mut host = self.host(at);
        let Some(waker) = host.process.waker.take() else { return };
        let remains_of = |disk: &Disk| match loses_power {
            true if self.faults.disk.loses_synced_writes => MemoryDisk::new(),
            true => disk.after_power_failure(&mut |choices| self.below(choices as u64) as usize),
            false => disk.after_process_death(),
        };
        let disk = remains_of(&host.disk);
        let volumes = host.volumes.iter().map(|(number, volume)| (*number, remains_of(volume))).collect();

        let StateFiles { directory, synced: (synced, _), .. } = &host.state;
        let state = directory.as_deref().map(|directory| {
            let written = Image::of(directory);
            if loses_power && written != *synced && self.below(2) == 0 {
                self.reach(super::HostPath::CommitsUndone);
                return synced.clone();
            }
            written
        });

        host.process.crash = Some(Crash { disk, volumes, state, restart_at });
        host.is_off = loses_power;
        waker.wake();
        if loses_power {
            self.hit(Fault::RecordsLost);
        }
    }
}
