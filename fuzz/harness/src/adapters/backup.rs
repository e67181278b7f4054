//! Fuzzes the reader of backups with invented files, and with damaged ones. It returns an error or loads the
//! state, and its memory is bounded.

use crate::alter::alter;
use crate::tape::Tape;
use quorate_node::backup::{BackupKey, BackupWriter, BlockReader, open_blocks};
use quorate_server::check_backup;
use std::io::{self, Read};
use std::sync::LazyLock;

/// A backup of a cluster with data of all kinds.
const BACKUP: &[u8] = include_bytes!("../../../../adapters/server/golden/version-1.backup");
const KEY: BackupKey = [7; 32];
/// Heap limit for an input of the fuzzer: mostly the blocks of an LZ4 frame, which have up to 4 MiB.
const MAX_HEAP_BYTES: u64 = 24 << 20;

/// The blocks of [`BACKUP`]: its header, its head, and the empty blocks that end the head and the body.
static BLOCKS: LazyLock<[Vec<u8>; 4]> = LazyLock::new(|| {
    let mut blocks = open_blocks(BACKUP, None).expect("a valid backup");
    [(); 4].map(|()| blocks.next_block().expect("a valid backup"))
});

static ENCRYPTED: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut file = BackupWriter::new(Vec::new(), Some(&KEY)).expect("a vector is never full");
    for block in &*BLOCKS {
        file.write_block(block).expect("a vector is never full");
    }
    file.finish().expect("a vector is never full")
});

/// The first byte selects the kind of file.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    match tape.byte() % 4 {
        0 => _ = check(|| load(open_blocks(tape.rest(), None)?)),
        1 => {
            let mut file = ENCRYPTED.clone();
            let is_damaged = damage(&mut tape, &mut file);
            let result = check(|| load(open_blocks(&*file, Some(&KEY))?));
            assert_eq!(result.is_err(), is_damaged, "a damaged file is detected: {result:?}");
        }
        _ => {
            let mut blocks = BLOCKS.clone();
            // The header in one case of three, and otherwise the head.
            let damaged = tape.below(3).min(1);
            damage(&mut tape, &mut blocks[damaged]);
            let mut content = Vec::new();
            for block in blocks {
                content.extend((block.len() as u32).to_le_bytes());
                content.extend(block);
            }
            let _ = check(|| load(BlockReader::new(&*content)));
        }
    }
}

fn load(mut blocks: BlockReader<impl Read>) -> io::Result<()> {
    let header = blocks.read_header()?;
    check_backup(&header, &mut blocks)?;
    blocks.finish()
}

/// Reads a backup, and checks its heap usage.
fn check(read: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let mut result = Ok(());
    let used = allocation_counter::measure(|| result = read());
    assert!(used.bytes_max <= MAX_HEAP_BYTES, "{} bytes of memory", used.bytes_max);
    result
}

/// Changes, inserts or removes bytes. Returns whether the result differs.
fn damage(tape: &mut Tape<'_>, bytes: &mut Vec<u8>) -> bool {
    let original = bytes.clone();
    while !tape.is_empty() {
        alter(tape, bytes);
    }
    *bytes != original
}
