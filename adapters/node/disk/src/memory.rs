//! A simulated disk that distinguishes written from durable data.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::direct::Writes;
use crate::directory::{find_owner, in_order};
use crate::error::Error;
use crate::files::{DataFile, Directory};
use crate::log::RecordLog;
use crate::names::FileName;
use crate::options::{Identity, Options};
use crate::recovery::{self, Recovered};
use crate::space::{DiskSpace, FileSystemBytes};
use crate::system::OUT_OF_DESCRIPTORS;

/// A write may be torn between two logical sectors.
const SECTOR: usize = 512;
/// The disk rewrites a whole physical sector to change a part of it. A power failure may garble all of it.
const PHYSICAL_SECTOR: usize = 4096;

/// A simulated disk. Background jobs run synchronously, so that runs are deterministic.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<DiskState>>,
}

#[derive(Clone, Default)]
struct DiskState {
    files: Vec<FileContents>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    /// Created, renamed and removed names since the last sync of the directory.
    unsynced: Vec<DirectoryChange>,
    /// Number of operations so far: writes, syncs, and changes of names.
    operations: usize,
    written_bytes: u64,
    injected_fault: Option<InjectedFault>,
    /// Number of calls so far that need a file descriptor.
    opens: usize,
    failing_opens: Range<usize>,
    /// Maximum total size of all files.
    capacity: Option<u64>,
    /// The path of the directory leads elsewhere.
    is_lost: bool,
    /// The file system cannot allocate blocks without writing them.
    lacks_allocation: bool,
    /// An operation, and the free bytes that another program leaves at that point.
    squeeze: Option<(usize, u64)>,
    /// The largest number of bytes of a file that waited for a sync.
    max_unsynced_bytes: usize,
    now: Duration,
}

#[derive(Clone, Default)]
struct FileContents {
    written: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors that the next sync makes durable. A failed sync clears the set, as on Linux.
    dirty: BTreeSet<usize>,
    /// Physical sectors that were written to since the last successful sync.
    touched: BTreeSet<usize>,
    /// Counts the open handles, each of which holds a clone. A deleted file keeps its contents while a handle
    /// is open.
    handles: Arc<()>,
}

impl FileContents {
    fn durable(bytes: Vec<u8>) -> Self {
        Self { written: bytes.clone(), durable: bytes, ..Self::default() }
    }

    /// Makes one sector durable.
    fn sync_sector(&mut self, sector: usize) {
        let start = sector * SECTOR;
        let end = self.written.len().min((sector + 1) * SECTOR);
        write(&mut self.durable, &self.written[start..end], start);
    }
}

#[derive(Clone)]
enum DirectoryChange {
    Link(String, usize),
    Rename(String, String),
    Remove(String),
}

/// Makes operations fail with `kind` after operation number `after_operation`, once or forever.
#[derive(Clone, Copy)]
pub struct InjectedFault {
    pub after_operation: usize,
    pub kind: io::ErrorKind,
    pub once: bool,
}

impl MemoryDisk {
    /// Opens the log on this disk. Creates it if it does not exist.
    pub fn open_log(
        self: &Arc<Self>,
        identity: Identity,
        options: Options,
    ) -> Result<(RecordLog, Recovered), Error> {
        recovery::open(Arc::clone(self) as _, identity, options)
    }

    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    pub fn operations(&self) -> usize {
        self.lock().operations
    }

    pub fn written_bytes(&self) -> u64 {
        self.lock().written_bytes
    }

    pub fn inject_fault(&self, fault: Option<InjectedFault>) {
        self.lock().injected_fault = fault;
    }

    pub fn opens(&self) -> usize {
        self.lock().opens
    }

    /// Makes the calls with these numbers fail for lack of file descriptors.
    pub fn fail_opens(&self, opens: Range<usize>) {
        self.lock().failing_opens = opens;
    }

    pub fn set_capacity(&self, capacity: Option<u64>) {
        self.lock().capacity = capacity;
    }

    /// Moves the directory away from its path, or back.
    pub fn set_lost(&self, is_lost: bool) {
        self.lock().is_lost = is_lost;
    }

    /// Makes this a file system without `fallocate`.
    pub fn disable_allocation(&self) {
        self.lock().lacks_allocation = true;
    }

    /// Lowers the capacity at the operation with this number, so that `free_bytes` are left.
    pub fn squeeze_at(&self, operation: usize, free_bytes: u64) {
        self.lock().squeeze = Some((operation, free_bytes));
    }

    pub fn set_time(&self, now: Duration) {
        self.lock().now = now;
    }

    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    pub fn max_unsynced_bytes(&self) -> usize {
        self.lock().max_unsynced_bytes
    }

    pub fn file_names(&self) -> Vec<String> {
        self.lock().names.keys().cloned().collect()
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        let state = self.lock();
        state.files[state.names[name]].written.clone()
    }

    /// Damages a file.
    pub fn tamper(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.lock();
        let file = state.names[name];
        let mut bytes = std::mem::take(&mut state.files[file].written);
        change(&mut bytes);
        let handles = Arc::clone(&state.files[file].handles);
        state.files[file] = FileContents { handles, ..FileContents::durable(bytes) };
    }

    /// Returns a copy of the disk as the death of the process leaves it, with everything that was written.
    pub fn after_process_death(&self) -> Arc<Self> {
        let mut state = self.lock().clone();
        state.clear_faults();
        Arc::new(Self { state: Arc::new(state.into()) })
    }

    /// Returns a copy of the disk as a power failure leaves it. `choose` decides which unsynced sectors
    /// survive or are garbled, and how many of the unsynced names survive.
    pub fn after_power_failure(&self, choose: &mut dyn FnMut(usize) -> usize) -> Arc<Self> {
        let mut state = self.lock().clone();
        state.clear_faults();

        for file in &mut state.files {
            lose_sectors(file, choose);
            *file = FileContents::durable(std::mem::take(&mut file.durable));
        }

        let mut names = state.durable_names.clone();
        let surviving_changes = choose(state.unsynced.len() + 1);
        for change in state.unsynced.drain(..).take(surviving_changes) {
            apply(&mut names, change);
        }
        state.names = names.clone();
        state.durable_names = names;

        Arc::new(Self { state: Arc::new(state.into()) })
    }

    /// Returns a copy as after a power failure that has kept all names, and no unsynced sector.
    pub fn without_unsynced_bytes(&self) -> Arc<Self> {
        let state = self.lock();
        let copy = DiskState {
            files: state.files.iter().map(|file| FileContents::durable(file.durable.clone())).collect(),
            names: state.names.clone(),
            durable_names: state.names.clone(),
            operations: state.operations,
            ..DiskState::default()
        };
        Arc::new(Self { state: Arc::new(copy.into()) })
    }

    fn handle(&self, state: &DiskState, file: usize) -> Arc<dyn DataFile> {
        Arc::new(MemoryFile { disk: self.clone(), file, _handle: Arc::clone(&state.files[file].handles) })
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap()
    }
}

/// The error of this system for a process without file descriptors.
pub fn out_of_descriptors() -> io::Error {
    io::Error::from_raw_os_error(OUT_OF_DESCRIPTORS[0])
}

/// Returns a deterministic random choice function.
pub fn chooser(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |choices| {
        // A linear congruential generator, whose high bits are the most random.
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % choices
    }
}

/// Simulates a power failure for one file: `choose` decides which unsynced sectors become durable, and which
/// are garbled.
fn lose_sectors(file: &mut FileContents, choose: &mut dyn FnMut(usize) -> usize) {
    if file.written == file.durable && file.touched.is_empty() {
        return;
    }

    // Mode 0: no unsynced sector survives. Mode 1: each survives by chance. Mode 2: all survive.
    // Mode 3: all survive, but each physical sector that was being written may be garbled.
    let mode = choose(4);
    for sector in 0..file.written.len().div_ceil(SECTOR) {
        if mode >= 2 || (mode == 1 && choose(2) == 1) {
            file.sync_sector(sector);
        }
    }
    for (sector, bytes) in file.durable.chunks_mut(PHYSICAL_SECTOR).enumerate() {
        if mode == 3 && file.touched.contains(&sector) && choose(2) == 1 {
            bytes.fill(0xDB);
        }
    }
}

fn apply(names: &mut BTreeMap<String, usize>, change: DirectoryChange) {
    match change {
        DirectoryChange::Link(name, file) => {
            names.insert(name, file);
        }
        DirectoryChange::Rename(from, to) => {
            let file = names.remove(&from).expect("changes are applied in order");
            names.insert(to, file);
        }
        DirectoryChange::Remove(name) => {
            names.remove(&name);
        }
    }
}

impl DiskState {
    fn clear_faults(&mut self) {
        self.injected_fault = None;
        self.failing_opens = 0..0;
        self.is_lost = false;
    }

    /// Counts an operation, and fails if the injected fault applies to it.
    fn count_operation(&mut self) -> io::Result<()> {
        self.operations += 1;
        if let Some((operation, free_bytes)) = self.squeeze
            && operation == self.operations
        {
            self.capacity = Some(self.used_bytes() + free_bytes);
        }

        match self.injected_fault {
            Some(fault) if self.operations > fault.after_operation => {
                if fault.once {
                    self.injected_fault = None;
                }
                Err(fault.kind.into())
            }
            _ => Ok(()),
        }
    }

    /// Counts a call that needs a file descriptor, and fails if its number is in `failing_opens`.
    fn count_open(&mut self) -> io::Result<()> {
        let fails = self.failing_opens.contains(&self.opens);
        self.opens += 1;
        if fails { Err(out_of_descriptors()) } else { Ok(()) }
    }

    fn used_bytes(&self) -> u64 {
        self.names.values().map(|file| self.files[*file].written.len() as u64).sum()
    }

    /// Fails if the disk has no space for `file` to grow to `end` bytes.
    fn check_growth(&self, file: usize, end: usize) -> io::Result<()> {
        let growth = end.saturating_sub(self.files[file].written.len()) as u64;
        if growth > 0 && self.capacity.is_some_and(|capacity| self.used_bytes() + growth > capacity) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn change_names(&mut self, change: DirectoryChange) {
        apply(&mut self.names, change.clone());
        self.unsynced.push(change);
    }

    /// Frees the contents of files that have neither a name nor an open handle, so that the memory of a long
    /// run stays bounded. Call this only while all names are durable.
    fn free_deleted_files(&mut self) {
        let named = BTreeSet::from_iter(self.names.values().copied());
        for (number, file) in self.files.iter_mut().enumerate() {
            if !named.contains(&number) && Arc::strong_count(&file.handles) == 1 {
                file.written = Vec::new();
                file.durable = Vec::new();
            }
        }
    }

    fn find(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or(io::ErrorKind::NotFound.into())
    }
}

impl Directory for MemoryDisk {
    fn path(&self) -> &Path {
        Path::new("memory")
    }

    fn is_lost(&self) -> bool {
        self.lock().is_lost
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.lock().count_open()?;
        Ok(self.file_names())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DataFile>> {
        let mut state = self.lock();
        state.count_open()?;
        state.count_operation()?;
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }

        let file = state.files.len();
        state.files.push(FileContents::default());
        state.change_names(DirectoryChange::Link(name.into(), file));
        Ok(self.handle(&state, file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DataFile>> {
        let mut state = self.lock();
        state.count_open()?;
        Ok(self.handle(&state, state.find(name)?))
    }

    fn open_direct(&self, name: &str, _: Writes) -> io::Result<Arc<dyn DataFile>> {
        self.open(name)
    }

    fn file_bytes(&self, name: &str) -> io::Result<u64> {
        let state = self.lock();
        Ok(state.files[state.find(name)?].written.len() as u64)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.lock();
        state.count_operation()?;
        state.find(from)?;
        state.change_names(DirectoryChange::Rename(from.into(), to.into()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.lock();
        state.count_operation()?;
        state.find(name)?;
        state.change_names(DirectoryChange::Remove(name.into()));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.count_operation()?;
        state.durable_names = state.names.clone();
        state.unsynced.clear();
        state.free_deleted_files();
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let state = self.lock();
        Ok(state.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(state.used_bytes())))
    }

    fn random(&self) -> u64 {
        self.lock().operations as u64
    }

    fn now(&self) -> Duration {
        self.lock().now
    }

    fn has_threads(&self) -> bool {
        false
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        job();
        Ok(())
    }
}

/// The simulated disk has no subdirectories, so `set_aside` deletes the files, in the order of a real move.
impl crate::DataDirectory for Arc<MemoryDisk> {
    fn path(&self) -> &Path {
        Directory::path(&**self)
    }

    fn is_lost(&self) -> bool {
        Directory::is_lost(&**self)
    }

    fn lock(&self) -> Result<Box<dyn Send>, Error> {
        Ok(Box::new(()))
    }

    fn open_log(&self, identity: Identity, options: Options) -> Result<(RecordLog, Recovered), Error> {
        MemoryDisk::open_log(self, identity, options)
    }

    fn owner(&self) -> Result<Option<Identity>, Error> {
        let names = self.list().map_err(|source| Error::io(self.path(), source))?;
        find_owner(self.path(), in_order(names), |name| self.read_file(name))
    }

    fn set_aside(&self, _: &str, first: Option<&str>) -> io::Result<Option<PathBuf>> {
        let files = in_order(self.list()?);
        let first_file = files.iter().filter(|(name, _)| Some(&**name) == first);
        let log_files = files.iter().filter(|(_, kind)| !matches!(kind, FileName::Other));
        for (name, _) in first_file.chain(log_files) {
            self.remove(name)?;
            self.sync()?;
        }
        Ok(None)
    }

    fn read_file(&self, name: &str) -> io::Result<Vec<u8>> {
        self.open(name).map(|_| self.read(name))
    }

    fn replace_file(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = format!("{name}.new");
        if self.file_bytes(&temporary).is_ok() {
            self.remove(&temporary)?;
        }

        let file = self.create(&temporary)?;
        file.write_at(bytes, 0)?;
        file.sync()?;
        self.rename(&temporary, name)?;
        self.sync()
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let kind_and_size = |name: String| Ok((FileName::parse(&name), self.file_bytes(&name)?));
        let files = self.list()?.into_iter().map(kind_and_size).collect::<io::Result<_>>()?;
        let total = MemoryDisk::lock(self).capacity.unwrap_or(u64::MAX);
        Ok(DiskSpace::of_files(FileSystemBytes { total, free: self.free_bytes()? }, files))
    }
}

struct MemoryFile {
    disk: MemoryDisk,
    file: usize,
    _handle: Arc<()>,
}

impl DataFile for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.lock().files[self.file].written.len() as u64)
    }

    fn is_lost(&self, _: &Path) -> bool {
        false
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        Ok(read(&self.disk.lock().files[self.file].written, buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        let end = offset as usize + bytes.len();
        state.check_growth(self.file, end)?;

        let fault_result = state.count_operation();
        state.written_bytes += bytes.len() as u64;
        // A failed write may still have taken effect.
        let contents = &mut state.files[self.file];
        write(&mut contents.written, bytes, offset as usize);
        contents.dirty.extend(offset as usize / SECTOR..end.div_ceil(SECTOR));
        contents.touched.extend(offset as usize / PHYSICAL_SECTOR..end.div_ceil(PHYSICAL_SECTOR));

        let unsynced_bytes = contents.dirty.len() * SECTOR;
        state.max_unsynced_bytes = state.max_unsynced_bytes.max(unsynced_bytes);
        fault_result
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        if state.lacks_allocation {
            return Err(io::ErrorKind::Unsupported.into());
        }
        state.check_growth(self.file, bytes as usize)?;
        state.count_operation()?;

        // The new length is durable only after a sync.
        let contents = &mut state.files[self.file];
        assert!(contents.written.is_empty(), "only an empty file is allocated");
        contents.written.resize(bytes as usize, 0);
        contents.dirty.extend(0..(bytes as usize).div_ceil(SECTOR));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        let fault_result = state.count_operation();
        let contents = &mut state.files[self.file];
        let dirty = std::mem::take(&mut contents.dirty);
        if fault_result.is_ok() {
            for sector in dirty {
                contents.sync_sector(sector);
            }
            contents.touched.clear();
        }
        fault_result
    }

    fn write_durably(&self, sectors: &[u8], offset: u64) -> io::Result<()> {
        self.write_uncached(sectors, offset)?;
        self.sync()
    }

    fn write_uncached(&self, sectors: &[u8], offset: u64) -> io::Result<()> {
        let numbers = [sectors.as_ptr().addr(), sectors.len(), offset as usize];
        assert!(numbers.iter().all(|number| number.is_multiple_of(PHYSICAL_SECTOR)), "{numbers:?}");
        self.write_at(sectors, offset)
    }

    fn read_uncached(&self, sectors: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        Ok(Some(read(&self.disk.lock().files[self.file].durable, sectors, offset)))
    }
}

/// Writes `bytes` into `contents` at `offset`, like a write to a file. A gap is filled with zeros.
fn write(contents: &mut Vec<u8>, bytes: &[u8], offset: usize) {
    if contents.len() < offset {
        contents.resize(offset, 0);
    }
    let (overwritten, appended) = bytes.split_at(bytes.len().min(contents.len() - offset));
    contents[offset..][..overwritten.len()].copy_from_slice(overwritten);
    contents.extend_from_slice(appended);
}

fn read(contents: &[u8], buffer: &mut [u8], offset: u64) -> usize {
    let available = contents.get(offset as usize..).unwrap_or_default();
    let read = available.len().min(buffer.len());
    buffer[..read].copy_from_slice(&available[..read]);
    read
}
