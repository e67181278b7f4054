//! Binds the library's [backups and recovery](quorate_node::backup) to the machine of the server.

use quorate::cluster::Config;
use quorate::replicated::DetachedState;
use quorate::{CommandIndex, NodeId};
use quorate_frontend::{APPLICATION, LOG_BYTES, Machine, Release, cluster_settings, needs_node_password};
use quorate_kv::VERSION;
use quorate_kv::keyspace::Stats;
use quorate_node::admin::ClusterLimit;
use quorate_node::backup::{
    BackupHeader, BlockReader, Inspection, Layout, Selection, Survivors, Target, explain,
};
use quorate_node::replica::Error;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const LAYOUT: Layout<Machine> = Layout {
    settings: || cluster_settings(Config::new(""), Release::THIS, LOG_BYTES).machine,
    // The keys, and all other tables, at their highest limits.
    max_head_bytes: 4 * *ClusterLimit::KeyBytes.range().end(),
    has_body: false,
    // A token is the index of the entry that has granted the lock.
    highest_token: Machine::applied,
    begin_recovery: |machine| DetachedState::application_mut(machine).sagas.begin_recovery(),
    doubt_decisions_after: |machine, committed| {
        let service = DetachedState::application_mut(machine);
        service.sagas.doubt_decisions_after(CommandIndex::from_log(committed));
    },
};

/// Describes the directory of a node that has stopped. Changes nothing.
pub fn inspect(directory: &Path, selection: Selection) -> Result<Inspection, Error> {
    Ok(Inspection::read(directory, &LAYOUT, selection, |command| format!("{command:?}"), |_| Vec::new())?)
}

/// Reads the directories of nodes of one cluster.
pub fn read_survivors(directories: &[PathBuf]) -> Result<Survivors<Machine>, Error> {
    Survivors::read(directories, &LAYOUT)
}

/// Writes the only node of a new cluster, whose peer address is `address`. Returns its ID.
pub fn recover(survivors: Survivors<Machine>, address: &str, directory: &Path) -> Result<NodeId, Error> {
    survivors.recover(&LAYOUT, Target::new(address, directory, VERSION))
}

/// As [`recover`], but from the `blocks` after the header of the backup `file`. Also returns whether the
/// nodes of the new cluster need a password.
///
/// # Errors
/// As [`Layout::restore`], or the backup belongs to another application.
pub fn restore(
    file: &Path,
    header: &BackupHeader,
    mut blocks: BlockReader<impl Read>,
    address: &str,
    directory: &Path,
) -> Result<(NodeId, bool), Error> {
    header.check_application(APPLICATION).map_err(|error| explain(file, error))?;
    let target = Target::new(address, directory, VERSION);
    let restored = LAYOUT.restore_and_inspect(file, header, &mut blocks, target, needs_node_password)?;
    blocks.finish().map_err(|error| explain(file, error))?;
    Ok(restored)
}

/// Reads the blocks after the header of a backup, but not [the end of the file](BlockReader::finish). Returns
/// the size of its keyspace.
///
/// # Errors
/// As [`Layout::check_backup`], or the backup belongs to another application.
pub fn check_backup(header: &BackupHeader, blocks: &mut BlockReader<impl Read>) -> io::Result<Stats> {
    header.check_application(APPLICATION)?;
    let (machine, _) = LAYOUT.check_backup(header, blocks)?;
    Ok(machine.application().keyspace.stats())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::replicated::WallClock;
    use quorate_kv::keyspace::{self, WriteOperation};
    use quorate_kv::{Account, service};
    use quorate_node::backup::open_blocks;
    use std::time::Duration;

    /// A backup of a cluster with keys, locks, sessions and sagas.
    fn golden() -> (BackupHeader, BlockReader<impl Read>) {
        let file = include_bytes!("../../../golden/version-1.backup");
        let mut blocks = open_blocks(&file[..], None).expect("a valid backup");
        (blocks.read_header().expect("a valid backup"), blocks)
    }

    fn refusal(change: impl FnOnce(&mut BackupHeader)) -> String {
        let (mut header, blocks) = golden();
        change(&mut header);
        let directory = tempfile::tempdir().expect("a directory");
        restore(Path::new("file"), &header, blocks, "", directory.path()).expect_err("refused").to_string()
    }

    #[test]
    fn backup_of_another_application_is_refused() {
        let error = refusal(|header| header.application = "Seats".into());
        assert!(error.contains("a backup of the application 'Seats'"), "{error}");
    }

    #[test]
    fn backup_of_a_later_version_is_refused() {
        let error = refusal(|header| header.version = VERSION + 1);
        assert!(error.contains("use a release that knows it"), "{error}");
    }

    #[test]
    fn damaged_state_is_an_error_or_another_state() {
        let (header, mut blocks) = golden();
        let good = blocks.next_block().expect("a valid backup");
        let written_at = Duration::from_secs(header.created);
        let clock = WallClock { now: written_at + Duration::from_secs(1), written_at };

        let mut valid = 0;
        let mut refused = 0;
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1 << (at % 8);
            // An empty block ends the head, and another one the body.
            let file = [&(bad.len() as u32).to_le_bytes()[..], &bad, &[0; 8]].concat();

            let Ok((machine, _)) = LAYOUT.check_backup(&header, &mut BlockReader::new(&*file)) else {
                refused += 1;
                continue;
            };
            let mut state = DetachedState::new(machine, clock, drop).expect("the clock is right");
            let delete = WriteOperation::Delete { keys: vec!["log:1".into()] };
            state.apply(&service::Command::Keyspace(keyspace::Command::Write(delete), Account::ADMIN));
            valid += 1;
        }
        assert!(valid > 100 && refused > 100, "{valid} valid, {refused} refused");
    }
}
