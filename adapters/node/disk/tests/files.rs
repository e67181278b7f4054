//! Tests of the log on real files.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_disk::{Error, Identity, Options, RecordLog};
use tempfile::TempDir;

const IDENTITY: Identity = Identity { cluster: 1, node: 2 };
const SMALL_OPTIONS: Options = Options {
    segment_bytes: 16 << 10,
    first_segment_bytes: 8 << 10,
    max_record_bytes: 4 << 10,
    reserve_bytes: 4 << 10,
    max_bytes: u64::MAX,
};

fn open(directory: &TempDir) -> RecordLog {
    RecordLog::open(directory.path(), IDENTITY, SMALL_OPTIONS).unwrap().0
}

fn records(log: &RecordLog) -> Vec<Vec<u8>> {
    log.records().map(|found| found.unwrap().1).collect()
}

/// The names and the contents of the files in a directory.
#[cfg(target_os = "linux")]
fn contents(directory: &Path) -> std::collections::BTreeMap<std::ffi::OsString, Vec<u8>> {
    let entries = std::fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name(), std::fs::read(entry.path()).unwrap())).collect()
}

#[test]
#[cfg(unix)]
fn log_refuses_writes_while_its_path_leads_elsewhere() {
    let root = tempfile::tempdir().unwrap();
    let [path, moved, other] = ["node", "moved", "other"].map(|name| root.path().join(name));
    drop(RecordLog::open(&other, IDENTITY, SMALL_OPTIONS).unwrap());
    let (mut log, _) = RecordLog::open(&path, IDENTITY, SMALL_OPTIONS).unwrap();
    let mut write = |record: &[u8]| {
        // A check holds for some milliseconds.
        std::thread::sleep(Duration::from_millis(20));
        log.append(0, record).and_then(|()| log.sync())
    };
    let rename = |from: &Path, to: &Path| std::fs::rename(from, to).unwrap();

    rename(&path, &moved);
    assert!(matches!(write(b"moved"), Err(Error::Lost { directory }) if directory == path));
    rename(&other, &path);
    assert!(matches!(write(b"replaced"), Err(Error::Lost { .. })));
    rename(&path, &other);
    rename(&moved, &path);
    write(b"back").unwrap();
    assert_eq!(records(&log), [b"back"]);

    // The directory itself stays, as a mount point does.
    std::fs::remove_file(path.join("0000000000000001.log")).unwrap();
    assert!(matches!(log.check_location(), Err(Error::Lost { .. })));
    assert!(matches!(log.append(0, b"emptied"), Err(Error::Lost { .. })));
}

#[test]
#[cfg(target_os = "linux")]
fn sync_during_a_move_completes_and_spares_the_new_directory() {
    let root = tempfile::tempdir().unwrap();
    let [path, moved] = ["node", "moved"].map(|name| root.path().join(name));
    let (mut log, _) = RecordLog::open(&path, IDENTITY, SMALL_OPTIONS).unwrap();
    // This batch begins segments, and makes the first one obsolete.
    for _ in 0..10 {
        log.append(0, &[7; 4000]).unwrap();
    }
    log.checkpoint(0, b"checkpoint", None).unwrap();

    std::fs::rename(&path, &moved).unwrap();
    drop(RecordLog::open(&path, IDENTITY, SMALL_OPTIONS).unwrap());
    let before = contents(&path);
    log.sync().unwrap();
    drop(log);

    assert!(contents(&path) == before, "the new directory has changed");
    assert_eq!(records(&RecordLog::open(&moved, IDENTITY, SMALL_OPTIONS).unwrap().0), [b"checkpoint"]);
}

#[test]
fn records_survive_checkpoints_and_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    for incarnation in 0..5_u8 {
        let mut log = open(&directory);
        assert_eq!(records(&log), expected);
        for number in 0..100 {
            let record = vec![incarnation ^ number; usize::from(number) * 10];
            log.append(0, &record).unwrap();
            expected.push(record);
            if number % 3 == 0 {
                log.sync().unwrap();
            }
        }
        if incarnation % 2 == 1 {
            log.checkpoint(0, &[incarnation], None).unwrap();
            expected = vec![vec![incarnation]];
        }
        log.sync().unwrap();
        assert_eq!(records(&log), expected);
    }
    let names = std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().file_name());
    let segments = names.filter(|name| name.to_string_lossy().ends_with(".log")).count();
    assert!(segments < 16, "{segments} segments are left");
}

#[test]
fn batch_larger_than_a_segment_is_synced_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(&directory);
    let expected: Vec<Vec<u8>> = (0..50).map(|number| vec![number; 4 << 10]).collect();
    for record in &expected {
        log.append(0, record).unwrap();
    }
    log.sync().unwrap();
    assert_eq!(records(&log), expected);
    drop(log);
    assert_eq!(records(&open(&directory)), expected);
}

#[test]
fn second_log_in_a_directory_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(&directory);
    let second = RecordLog::open(directory.path(), IDENTITY, SMALL_OPTIONS);
    assert!(matches!(second, Err(Error::Locked { .. })));
    // A snapshot writer also locks the directory.
    let writer = log.snapshot_writer(0, 1, 1).unwrap();
    drop(log);
    assert!(matches!(RecordLog::open(directory.path(), IDENTITY, SMALL_OPTIONS), Err(Error::Locked { .. })));
    drop(writer);
    open(&directory);
}

#[test]
fn second_process_is_rejected() {
    const DIRECTORY: &str = "QUORATE_DISK_TEST_DIRECTORY";
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        // The second process runs this branch.
        let second = RecordLog::open(Path::new(&directory), IDENTITY, SMALL_OPTIONS);
        assert!(matches!(second, Err(Error::Locked { .. })));
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let _log = open(&directory);
    let mut second = Command::new(std::env::current_exe().unwrap());
    second.args(["--exact", "second_process_is_rejected"]).env(DIRECTORY, directory.path());
    let output = second.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

#[test]
fn directory_of_another_node_or_cluster_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    open(&directory).append(0, b"mine").unwrap();
    for (other, mark) in [
        (Identity { node: 3, ..IDENTITY }, true),
        (Identity { cluster: 9, ..IDENTITY }, true),
        // Without the high-water mark, the segments still name their owner.
        (Identity { node: 3, ..IDENTITY }, false),
    ] {
        if !mark {
            std::fs::remove_file(directory.path().join("mark")).unwrap();
        }
        let Err(error) = RecordLog::open(directory.path(), other, SMALL_OPTIONS) else {
            panic!("the log opened for {other:?}")
        };
        assert!(
            matches!(error, Error::IdentityMismatch { found: IDENTITY, expected, .. } if expected == other)
        );
        assert!(error.to_string().contains("belongs to node 2 of cluster 1"), "{error}");
    }
}

#[test]
fn byte_limit_makes_the_disk_full() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { max_bytes: 100 << 10, ..SMALL_OPTIONS };
    let (mut log, _) = RecordLog::open(directory.path(), IDENTITY, options).unwrap();
    let mut appended = 0;
    let refused = loop {
        match log.append(0, &[7; 2000]) {
            Ok(()) => appended += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, Error::DiskFull { .. }), "{refused}");
    log.sync().unwrap();
    assert_eq!(records(&log).len(), appended);

    let mut writer = log.snapshot_writer(0, 1, 1).unwrap();
    let mut written = 0;
    while writer.write_all(&[1; 1 << 14]).is_ok() {
        written += 1;
        assert!(written < 100, "the snapshot exceeds the limit");
    }
    drop(writer);
    log.checkpoint(0, b"smaller", None).unwrap();
    log.sync().unwrap();
    for _ in 0..14 {
        log.append(0, &[8; 2000]).unwrap();
    }
    log.sync().unwrap();
    assert_eq!(records(&log).len(), 15);
    let files = std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len());
    assert!(files.sum::<u64>() <= options.max_bytes);
}

#[test]
fn new_log_takes_less_than_64_mb_of_disk() {
    let directory = tempfile::tempdir().unwrap();
    // The first start, and a later one.
    for _ in 0..2 {
        let (log, _) = RecordLog::open(directory.path(), IDENTITY, Options::default()).unwrap();
        // The last file that is preallocated.
        let is_allocated = (0..3000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            directory.path().join("reserve").exists()
        });
        assert!(is_allocated, "the reserve is not allocated within 30 s");
        drop(log);
        let files = std::fs::read_dir(&directory).unwrap();
        let bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
        assert!((16 << 20..64 << 20).contains(&bytes), "{bytes} bytes");
    }
}

#[test]
fn segment_size_can_change_on_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    for size in [16, 40, 8, 24] {
        let options = Options { segment_bytes: size << 10, max_record_bytes: 2 << 10, ..SMALL_OPTIONS };
        let (mut log, _) = RecordLog::open(directory.path(), IDENTITY, options).unwrap();
        for number in 0..40 {
            let record = vec![number; 1500];
            log.append(0, &record).unwrap();
            expected.push(record);
        }
        log.sync().unwrap();
        assert_eq!(records(&log), expected);
    }
}

#[test]
fn invalid_options_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    for options in [
        Options { segment_bytes: 0, ..SMALL_OPTIONS },
        Options { segment_bytes: 8 << 10, ..SMALL_OPTIONS },
        Options { max_record_bytes: u32::MAX, segment_bytes: u64::MAX, ..SMALL_OPTIONS },
    ] {
        assert!(matches!(RecordLog::open(directory.path(), IDENTITY, options), Err(Error::Options(_))));
    }
}

#[test]
fn log_can_move_to_another_thread() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = open(&directory);
    std::thread::spawn(move || log.append(0, b"from another thread").and_then(|()| log.sync()).unwrap())
        .join()
        .unwrap();
    assert_eq!(records(&open(&directory)), [b"from another thread"]);
}

#[test]
fn files_of_another_program_are_kept() {
    for name in ["mark", "reserve", "lock", "thesis.unfinished", "ca.crt"] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(name);
        std::fs::write(&file, "precious").unwrap();
        let refusal = RecordLog::open(directory.path(), IDENTITY, SMALL_OPTIONS).err();
        assert_eq!(std::fs::read(&file).unwrap(), b"precious", "{name}");
        assert_eq!(refusal.is_some(), ["mark", "reserve"].contains(&name), "{name}");
        if let Some(refusal) = refusal {
            assert!(refusal.to_string().contains("is not a file of quorate"), "{refusal}");
            assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        }
    }
}

#[test]
fn own_files_without_a_segment_are_not_foreign() {
    // The creation was interrupted.
    for zeros in [0, 5, 44] {
        let directory = tempfile::tempdir().unwrap();
        for name in ["mark", "reserve"] {
            std::fs::write(directory.path().join(name), vec![0; zeros]).unwrap();
        }
        drop(open(&directory));
        // The only segment is lost.
        std::fs::remove_file(directory.path().join("0000000000000001.log")).unwrap();
        assert!(matches!(
            RecordLog::open(directory.path(), IDENTITY, SMALL_OPTIONS),
            Err(Error::Corrupt { .. })
        ));
    }
}
