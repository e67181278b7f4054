//! Opens a directory or a backup for a replay, and loads the state at which it begins.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use quorate::{ClusterId, CommandIndex};
use quorate_disk::exists;
use tempfile::TempDir;

use super::log::StoredLog;
use crate::backup::{self, BackupHeader, BackupKey, BlockReader, Survivor, files_in};
use crate::replica::applier::results::Results;
use crate::replica::applier::state_directory::{OpenState, incomplete_marker};
use crate::replica::applier::state_type::StateType;
use crate::replica::recovery::restore_snapshot;
use crate::replica::types::log::LAYOUT;
use crate::replica::types::schema::NodeTypes;
use crate::replica::{StateError, offline};
use crate::start::directory::{JOURNAL_FILE, state_directory};
use crate::start::shard_names::{name_of as name_of_host, shard_of};

/// The program that reads the data.
pub(super) struct Reader<'r> {
    pub(super) name: &'r str,
    pub(super) state_type: StateType,
    pub(super) types: &'r NodeTypes,
    pub(super) scratch: &'r Scratch,
}

pub(super) struct Source {
    pub(super) cluster: ClusterId,
    pub(super) state: OpenState,
    /// A backup has no log.
    pub(super) log: Option<StoredLog>,
    /// The hashes that the node has kept, as far as this program can compute them.
    pub(super) results: Results,
}

/// A temporary directory for a state on disk and its journal. A state in memory needs none.
pub(super) struct Scratch(Option<TempDir>);

impl Reader<'_> {
    pub(super) fn open(&self, path: &Path, key: Option<&BackupKey>) -> Result<Source, StateError> {
        if !exists(path)? {
            return Err("there is no such directory or file: check the path".into());
        }
        match (path.is_dir(), key) {
            (true, Some(_)) => Err("it is a directory, and only a backup is encrypted; omit the key".into()),
            (true, None) => self.open_directory(path),
            (false, _) => self.open_backup(path, key),
        }
    }

    fn open_directory(&self, directory: &Path) -> Result<Source, StateError> {
        let application =
            offline::application_of(directory)?.ok_or("it is no data directory of a replica")?;
        if name_of_host(&application).is_some() {
            return Err("it belongs to a host of shards: open the subdirectory `shard-N` of a shard".into());
        }
        self.check_name(&application)?;

        let (node, machine, snapshot) = Survivor::read(directory, &LAYOUT)?;
        let sequencer = machine.application();
        self.types.check(sequencer.schemas(), None)?;

        let last = sequencer.last_delivered().index;
        let state = match restore_snapshot(self.state_type, &node, snapshot, last, &self.scratch.state())? {
            Some(state) => state,
            None => self.copy_state(&node, last)?,
        };

        let member = (node.identity.cluster, node.identity.id);
        let results = Results::read(directory).filter(|(owner, _)| *owner == member).unwrap_or_default().1;
        let mut log = StoredLog::new(node, Box::new(machine));
        log.check_first_schemas(self.types)?;

        let results = results.comparable(self.types.replay_schemes());
        Ok(Source { cluster: member.0, state, log: Some(log), results })
    }

    /// Opens a copy of the node's state on disk, because opening a database changes its files. The state has
    /// to include the entry `last`.
    fn copy_state(&self, node: &Survivor, last: CommandIndex) -> Result<OpenState, StateError> {
        if !self.state_type.is_durable {
            return Err("its state is on disk, and this type is one in memory: name the node's type".into());
        }
        let source = state_directory(&node.directory, (node.identity.cluster, node.identity.id));
        let unusable = || format!("{} is missing or an old copy: use another node", source.display());
        if !exists(&source)? || exists(&incomplete_marker(&source))? {
            return Err(unusable().into());
        }

        let copy = self.scratch.state();
        for (from, to) in [(&source, &copy), (&node.directory.join(JOURNAL_FILE), &self.scratch.journal())] {
            copy_files(from, to).map_err(|error| {
                let (from, to) = (from.display(), to.display());
                format!("cannot copy {from} to {to}: {error}; `TMPDIR` chooses the place of the copy")
            })?;
        }

        let state = OpenState::open(self.state_type, &copy)?;
        if state.applied < last {
            return Err(unusable().into());
        }
        Ok(state)
    }

    fn open_backup(&self, file: &Path, key: Option<&BackupKey>) -> Result<Source, StateError> {
        let mut blocks = backup::open_blocks(File::open(file)?, key)?;
        let mut header = blocks.read_header()?;
        let has_all_shards = name_of_host(&header.application).is_some();
        if has_all_shards {
            header = self.skip_to_shard(header, &mut blocks)?;
        }
        self.check_name(&header.application)?;

        let head = LAYOUT.read_head(&header, &mut blocks)?;
        self.types.check(head.application().schemas(), None)?;

        let state = OpenState::restore(self.state_type, &self.scratch.state(), &mut blocks.read_state())?;
        let state = state.ok_or("it has no state")?;
        if !has_all_shards {
            blocks.finish()?;
        }
        Ok(Source { cluster: header.cluster, state, log: None, results: Results::default() })
    }

    /// Skips the parts of a backup of all shards up to the one with this program's name. Returns its header.
    fn skip_to_shard(
        &self,
        mut header: BackupHeader,
        blocks: &mut BlockReader<impl Read>,
    ) -> Result<BackupHeader, StateError> {
        let mut names = Vec::new();
        // Bounded by the length of the file.
        loop {
            offline::check_backup(&header, blocks)?;
            header = match blocks.read_header() {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                header => header?,
            };
            if header.application == self.name {
                return Ok(header);
            }
            names.push(header.application.clone());
        }
        Err(format!("it is a backup of shards: pass one of the names {names:?} to `open_with`").into())
    }

    /// The name of a sharded application stands for each of its shards.
    fn check_name(&self, found: &str) -> Result<(), StateError> {
        let of_all_shards = shard_of(found).and(found.rsplit_once(", shard ")).map(|(name, _)| name);
        if found == self.name || of_all_shards == Some(self.name) {
            return Ok(());
        }
        Err(format!(
            "it has the data of the application '{found}', and this is '{}': name the node's type, or pass \
             the name of its builder to `open_with`",
            self.name
        )
        .into())
    }
}

impl Scratch {
    pub(super) fn new(state_type: StateType) -> io::Result<Self> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("quorate-replay-");
        // The state may come from an encrypted backup, and all users share the temporary directory.
        #[cfg(unix)]
        builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
        state_type.is_durable.then(|| builder.tempdir()).transpose().map(Self)
    }

    fn state(&self) -> PathBuf {
        self.0.as_ref().map(|directory| directory.path().join("state")).unwrap_or_default()
    }

    fn journal(&self) -> PathBuf {
        self.state().with_file_name(JOURNAL_FILE)
    }
}

/// Copies a file, or a directory with its contents, if it exists. The copy is writable even if the source is
/// not.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir(to)?;
        for name in files_in(from)? {
            copy_files(&from.join(&name), &to.join(&name))?;
        }
    } else if exists(from)? && from.is_file() {
        io::copy(&mut File::open(from)?, &mut File::create(to)?)?;
    }
    Ok(())
}
