//! Processes with several nodes, such as the hosts of shards.
//!
//! The first node of a process is its main one: the process ends with it. All later nodes and clients are
//! *guests*. They start and stop at any time, and share the faults of their host. A guest's log is on a
//! *volume*: a simulated disk that a file in the guest's real directory names. So the program deletes a log
//! as it does in production, by deleting that directory.

use super::network::Listener;
use super::runtime::{Launched, SimulatedIo};
use super::{Disk, Nodes, Site};
use crate::base::directory::Image;
use quorate_node::{Storage, StorageError};
use std::collections::BTreeMap;
use std::fs;
use std::future::poll_fn;
use std::path::Path;
use std::rc::Rc;
use std::task::{Poll, ready};

const VOLUME_FILE: &str = "volume";

/// All data of a host at one moment.
pub struct HostCopy {
    files: Image,
    disk: Disk,
    volumes: BTreeMap<u64, Disk>,
}

impl Site {
    /// Opens the log of the guest that starts next, on the volume of its directory.
    ///
    /// # Errors
    /// The disk fails.
    pub fn open_guest_storage(&self, at: usize, directory: &Path) -> Result<Box<dyn Storage>, StorageError> {
        let number = match Self::volume_of(directory) {
            Some(number) => number,
            None => self.create_volume(directory).map_err(StorageError::new)?,
        };

        let disk = self.host(at).volumes.entry(number).or_default().clone();
        disk.fail_opens(0..0);
        self.host(at).process.opened_volume = Some(disk.clone());
        Ok(Box::new(self.open_storage_on(at, disk)?))
    }

    /// The number of the volume in a directory. A directory that is created again has another one.
    pub fn volume_of(directory: &Path) -> Option<u64> {
        fs::read_to_string(directory.join(VOLUME_FILE)).ok()?.parse().ok()
    }

    pub(super) fn create_volume(&self, directory: &Path) -> std::io::Result<u64> {
        self.last_volume.update(|last| last + 1);
        fs::create_dir_all(directory)?;
        fs::write(directory.join(VOLUME_FILE), self.last_volume.get().to_string())?;
        Ok(self.last_volume.get())
    }

    /// Runs a node that listens on `port`, or else a client, in the process that is running.
    pub(super) fn spawn_guest(self: &Rc<Self>, launched: Launched, port: Option<u16>) {
        let at = self.running.get();
        let volume = self.host(at).process.opened_volume.take();
        let mut event_loop = launched(match port {
            Some(port) => SimulatedIo::of_guest(self, at, port, volume.expect("a guest has a volume")),
            None => SimulatedIo::of_client(self, at),
        });

        let site = Rc::clone(self);
        let mut next_turn = 0;
        let mut armed = 0;
        let turns = poll_fn(move |context| {
            if site.host(at).process.crash.is_some() {
                return Poll::Pending;
            }
            let due = site.host(at).paused_until.max(next_turn);
            ready!(site.tasks.poll_time(due, &mut armed, context));

            next_turn = site.next_turn(at);
            ready!(event_loop.poll(context));

            // The waiting sockets borrow the host when they are dropped.
            let listener = port.and_then(|port| site.host(at).process.guests.remove(&port));
            drop(listener);
            Poll::Ready(())
        });

        let waker = self.tasks.spawn(Some(at), turns);
        if let Some(port) = port {
            self.host(at).process.guests.insert(port, (Listener::default(), waker));
        }
    }
}

impl<N: Clone> Nodes<N> {
    /// Copies the directory and the disks of a host, as a snapshot of its file system would.
    pub fn copy_host(&self, at: usize) -> HostCopy {
        let host = self.host(at);
        HostCopy {
            files: Image::of(&host.directory),
            disk: host.disk.after_process_death(),
            volumes: host
                .volumes
                .iter()
                .map(|(number, disk)| (*number, disk.after_process_death()))
                .collect(),
        }
    }

    /// Stops a host, and replaces its data.
    ///
    /// # Panics
    /// The temporary directory cannot be written.
    pub fn put_back(&self, at: usize, copy: HostCopy) {
        self.stop(at);

        let mut host = self.host(at);
        fs::create_dir_all(&host.directory).expect("the temporary directory can be used");
        copy.files.put_back(&host.directory);
        host.disk = copy.disk;
        host.volumes = copy.volumes;
    }
}
