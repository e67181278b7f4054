//! Alters the files of a replica. `docs/internals/reference/storage-formats.md` describes them.

use super::{Run, SumNode};
use crate::alter::{alter, repair_checksum, u32_at};
use crate::tape::Tape;
use quorate::codec::encode;
use quorate::{CommandIndex, EntryMeta, Position, SnapshotId};
use quorate_node::IDENTITY_FILE;
use quorate_node::backup::{BackupWriter, open_blocks};
use quorate_node::replica::redb::{Redb, RedbState, Table, Transaction};
use quorate_node::replica::{StateError, StateMachine};
use quorate_sim::Check;
use quorate_sim::nodes::{Harness, Origin};
use std::fs::{self, File};
use std::path::Path;
use std::rc::Rc;

const WORKS: &str = "the temporary directory can be used";
/// Offset of the length of the journal in the body of a snapshot.
const JOURNAL_LENGTH_OFFSET: usize = 1 + 8;

/// Restarts the node with an altered identity file.
pub fn restart_with_identity(run: &Rc<Run<SumNode>>, mut tape: Tape<'_>) -> Check {
    run.stop(0);
    while !tape.is_empty() {
        run.host(0).disk.tamper(IDENTITY_FILE, |bytes| alter(&mut tape, bytes));
    }
    run.start(0)
}

/// Replaces the node by one that starts from an altered backup. The new node loads it as a snapshot.
pub async fn restore_backup(run: &Rc<Run<SumNode>>, mut tape: Tape<'_>) {
    let path = run.backup_file(0);
    // A backup does not replace a file whose header an earlier step has altered.
    let _ = fs::remove_file(&path);
    run.node(0).expect("it runs").backup(&path, None).await.expect(WORKS);

    let mut blocks = read_backup(&path);
    if tape.flag() {
        add_to_journal(&mut blocks[3], tape.length_prefixed_bytes());
    }
    while !tape.is_empty() {
        let block = tape.choose(&[0, 1, 1, 3]);
        alter(&mut tape, &mut blocks[block]);
    }

    fs::write(&path, encode_backup(&blocks)).expect(WORKS);

    run.wipe(0);
    let origin = Origin::Backup(path);
    let _ =
        run.start_with(0, async { run.bootstrap_from(0, run.builder(0).alone(), &origin)?.start().await });
}

/// The header, the head and the body of a small backup. An empty block follows each of the last two.
pub fn read_backup(path: &Path) -> [Vec<u8>; 5] {
    let mut reader = open_blocks(File::open(path).expect(WORKS), None).expect("a valid backup");
    [(); 5].map(|()| reader.next_block().expect("a valid backup"))
}

/// A file with these blocks, and a valid checksum.
pub fn encode_backup(blocks: &[Vec<u8>]) -> Vec<u8> {
    let mut writer = BackupWriter::new(Vec::new(), None).expect("a vector is never full");
    for block in blocks {
        writer.write_block(block).expect("a vector is never full");
    }
    writer.finish().expect("a vector is never full")
}

fn add_to_journal(body: &mut Vec<u8>, record: &[u8]) {
    let start = JOURNAL_LENGTH_OFFSET + 8;
    let rest = body.split_off(start + u32_at(body, JOURNAL_LENGTH_OFFSET).expect("a valid body"));
    encode(&(record, SnapshotId::of(Position::ORIGIN, record).digest), body).expect("a vector is never full");

    let length = (body.len() - start) as u64;
    body[JOURNAL_LENGTH_OFFSET..start].copy_from_slice(&length.to_le_bytes());
    body.extend(rest);
}

struct Rows;

impl RedbState for Rows {
    type Command = ();
    type Reply = usize;

    fn apply(write: &Transaction, _: EntryMeta, (): &()) -> Result<usize, StateError> {
        const TABLE: Table<(String, i16), Vec<String>> = Table::new("t");
        write.range(TABLE, ..).try_fold(0, |count, row| row.map(|_| count + 1))
    }
}

/// Restores a state in redb from a snapshot with arbitrary rows, and reads these.
pub fn restore_redb(directory: &Path, mut tape: Tape<'_>) {
    let mut snapshot = vec![3, 1];
    for _ in 0..tape.below(4) {
        let key = [b"t\0\0", tape.length_prefixed_bytes()].concat();
        let key_checksum = crc32fast::hash(&key).to_le_bytes();
        let mut value = [tape.length_prefixed_bytes(), &[0; 8], &key_checksum, &[0; 4]].concat();
        repair_checksum(&mut value);

        for block in [key, value] {
            snapshot.extend((block.len() as u32).to_le_bytes());
            snapshot.extend(block);
        }
    }
    // The empty key, and the sum of the hashes.
    snapshot.extend([0; 4 + 8]);

    let is_empty = snapshot.len() == 14 && tape.is_empty();
    while !tape.is_empty() {
        alter(&mut tape, &mut snapshot);
    }

    fs::create_dir_all(directory).expect(WORKS);
    match Redb::<Rows>::restore(directory, 1, &mut &snapshot[..]) {
        Ok(mut state) => {
            _ = state.apply(EntryMeta { index: CommandIndex::new(1), ..EntryMeta::default() }, &())
        }
        Err(error) => assert!(!is_empty, "an empty snapshot is valid: {error}"),
    }
}
