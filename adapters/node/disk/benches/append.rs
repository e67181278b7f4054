//! Compares durable appends to the log with those to a plain preallocated file.
//!
//! Each batch of 256-byte records is synced before the next one. The benchmark alternates between both many
//! times a second, so that both see the same disk load. Compare the ratios instead of the absolute figures.
//! `steady` writes a checkpoint now and then, as a driver with snapshots does. `growing` never does, so each
//! segment must be preallocated first.
//!
//! Run `cargo bench -p quorate-disk`, with `-- <directory>` to choose the disk.

use std::fs::{File, remove_dir_all};
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_disk::{Error, Identity, Options, RecordLog};

const RECORD_BYTES: usize = 256;
const ROUNDS: usize = 40;
const ROUND_TIME: Duration = Duration::from_millis(50);
/// Size of the plain file, which is overwritten from its start when it is full.
const PLAIN_BYTES: u64 = 64 << 20;
/// Bytes between two checkpoints.
const CHECKPOINT_BYTES: u64 = 128 << 20;

trait BenchmarkedLog {
    fn commit(&mut self, batch: &[[u8; RECORD_BYTES]]) -> Result<(), Error>;
}

/// Writes lengths and records, and syncs. Has no checksums and no recovery.
struct PlainFile {
    file: File,
    buffer: Vec<u8>,
    offset: u64,
}

impl PlainFile {
    fn create(path: &Path) -> io::Result<Self> {
        let mut file = File::create(path)?;
        for _ in 0..PLAIN_BYTES >> 20 {
            file.write_all(&vec![0; 1 << 20])?;
        }
        file.sync_all()?;
        file.rewind()?;
        Ok(Self { file, buffer: Vec::new(), offset: 0 })
    }
}

impl BenchmarkedLog for PlainFile {
    fn commit(&mut self, batch: &[[u8; RECORD_BYTES]]) -> Result<(), Error> {
        self.buffer.clear();
        for record in batch {
            self.buffer.extend((RECORD_BYTES as u32).to_le_bytes());
            self.buffer.extend_from_slice(record);
        }
        let io = |source| Error::Io { file: PathBuf::from("plain"), source };
        if self.offset + self.buffer.len() as u64 > PLAIN_BYTES {
            self.file.rewind().map_err(io)?;
            self.offset = 0;
        }
        self.file.write_all(&self.buffer).map_err(io)?;
        self.offset += self.buffer.len() as u64;
        self.file.sync_data().map_err(io)
    }
}

struct QuorateLog {
    log: RecordLog,
    bytes_since_checkpoint: u64,
    checkpoint_bytes: u64,
}

impl QuorateLog {
    fn open(directory: &Path, checkpoint_bytes: u64) -> Result<Self, Error> {
        let (log, _) = RecordLog::open(directory, Identity { cluster: 1, node: 1 }, Options::default())?;
        Ok(Self { log, bytes_since_checkpoint: 0, checkpoint_bytes })
    }
}

impl BenchmarkedLog for QuorateLog {
    fn commit(&mut self, batch: &[[u8; RECORD_BYTES]]) -> Result<(), Error> {
        if self.bytes_since_checkpoint > self.checkpoint_bytes {
            self.log.checkpoint(0, b"checkpoint", None)?;
            self.bytes_since_checkpoint = 0;
        }
        for record in batch {
            self.log.append(0, record)?;
        }
        self.bytes_since_checkpoint += self.log.sync()?;
        Ok(())
    }
}

/// Results of all rounds of a log.
#[derive(Default)]
struct Measurement {
    records: usize,
    busy: Duration,
    commits: Vec<Duration>,
}

impl Measurement {
    fn run_round(
        &mut self,
        store: &mut dyn BenchmarkedLog,
        batch: &[[u8; RECORD_BYTES]],
    ) -> Result<(), Error> {
        let began = Instant::now();
        while began.elapsed() < ROUND_TIME {
            let commit = Instant::now();
            store.commit(batch)?;
            self.commits.push(commit.elapsed());
            self.records += batch.len();
        }
        self.busy += began.elapsed();

        Ok(())
    }

    fn per_second(&self) -> f64 {
        self.records as f64 / self.busy.as_secs_f64()
    }

    fn median_micros(&mut self) -> f64 {
        self.commits.sort_unstable();
        self.commits[self.commits.len() / 2].as_secs_f64() * 1e6
    }
}

/// Alternates between both logs, and prints their results.
fn compare(directory: &Path, name: &str, checkpoint_bytes: u64, records: usize) -> Result<(), Error> {
    let io = |source| Error::Io { file: directory.into(), source };
    std::fs::create_dir_all(directory).map_err(io)?;
    let mut plain = PlainFile::create(&directory.join("plain")).map_err(io)?;
    let mut log = QuorateLog::open(&directory.join("log"), checkpoint_bytes)?;
    let (mut of_plain, mut of_log) = (Measurement::default(), Measurement::default());
    let batch = vec![[0xA5; RECORD_BYTES]; records];
    for _ in 0..ROUNDS {
        of_plain.run_round(&mut plain, &batch)?;
        of_log.run_round(&mut log, &batch)?;
    }
    let (plain, log) = (of_plain.per_second(), of_log.per_second());
    let (plain_p50, log_p50) = (of_plain.median_micros(), of_log.median_micros());
    println!(
        "{records:5}  {name:8} {plain:12.0} {log:12.0}  {:5.2}  {plain_p50:9.1} {log_p50:9.1}",
        log / plain
    );
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Cargo adds `--bench`.
    let directory = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let directory = directory.map_or_else(|| PathBuf::from("target/append-bench"), PathBuf::from);
    println!("batch  log      plain rec/s    log rec/s  ratio  plain p50   log p50 us");
    for records in [1, 64, 1024] {
        for (name, checkpoint_bytes) in [("steady", CHECKPOINT_BYTES), ("growing", u64::MAX)] {
            // Otherwise the log would recover the records of an earlier run.
            let _ = remove_dir_all(&directory);
            compare(&directory, name, checkpoint_bytes, records)?;
        }
    }
    remove_dir_all(&directory)?;
    Ok(())
}
