use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, RangeBounds};

use tempfile::TempDir;

use super::*;
use crate::error::ErrorKind;
use crate::replica::Json;

const NUMBERS: Table<u8, u32> = Table::new("n");
const BLOBS: Table<u32, String> = Table::new("blobs");

/// The tests write through [`write`].
struct Plain;

impl RedbState for Plain {
    const CACHE_BYTES: usize = 0;

    type Command = ();
    type Reply = ();

    fn apply(write: &Transaction, entry: EntryMeta, (): &()) -> Result<()> {
        write.emit("applied", &entry.index);
        Ok(())
    }
}

fn open() -> (Redb<Plain>, TempDir) {
    let directory = TempDir::new().expect("a directory");
    (Redb::open(directory.path()).expect("it opens"), directory)
}

/// Applies and commits the next entry.
fn write(state: &mut Redb<Plain>, change: impl FnOnce(&Transaction) -> Result<()>) -> Result<()> {
    let entry = EntryMeta::new(state.applied().next(), Timestamp::default());
    state.change(entry, change)?;
    state.commit(entry.index)
}

fn snapshot(state: &mut Redb<Plain>) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    state.snapshot(1)?(&mut bytes).map(|()| bytes)
}

/// The files as a kill leaves them.
fn copy(directory: &TempDir) -> Result<TempDir> {
    let copy = TempDir::new()?;
    fs::copy(directory.path().join(FILE), copy.path().join(FILE))?;
    Ok(copy)
}

#[test]
fn ranges_are_those_of_a_map_and_stay_in_their_table() -> Result<()> {
    let ((mut state, _directory), model) = (open(), BTreeMap::from([(0, 1), (3, 2), (4, 3), (255, 4)]));
    let check = |view: &View| {
        let keys = [0, 2, 3, 4, 255].into_iter().flat_map(|key| [Bound::Included(key), Bound::Excluded(key)]);
        let bounds = keys.chain([Bound::Unbounded]);
        for range in bounds.clone().flat_map(|start| bounds.clone().map(move |end| (start, end))) {
            let mut expected = model.clone().into_iter().filter(|(key, _)| range.contains(key));
            let mut rows = view.range(NUMBERS, range);
            for _ in 0..3 {
                assert_eq!(rows.next().transpose()?, expected.next(), "{range:?}");
                assert_eq!(rows.next_back().transpose()?, expected.next_back(), "{range:?}");
            }
        }
        assert_eq!((view.first(NUMBERS)?, view.last(NUMBERS)?), (Some((0, 1)), Some((255, 4))));
        assert_eq!((view.get(NUMBERS, &3)?, view.get(NUMBERS, &2)?), (Some(2), None));
        Ok(())
    };
    let empty = state.view();
    write(&mut state, |write| {
        for name in ["", "m", "n\0", "n\u{1}", "nn"] {
            write.insert(Table::new(name), &(), &9_u32)?;
        }
        model.iter().try_for_each(|(key, value)| write.insert(NUMBERS, key, value))?;
        check(write)
    })?;
    assert_eq!((empty.first(NUMBERS)?, empty.index()), (None, CommandIndex::default()));
    check(&state.view())
}

#[test]
fn table_is_changed_during_a_scan() -> Result<()> {
    let (mut state, _directory) = open();
    write(&mut state, |write| {
        (0..4).try_for_each(|key| write.insert(NUMBERS, &key, &0))?;
        for row in write.range(NUMBERS, ..) {
            let (key, _) = row?;
            assert_eq!(write.remove(NUMBERS, &(key + 1))?, Some(0));
            write.insert(NUMBERS, &key, &7)?;
        }
        Ok(())
    })?;
    assert_eq!(state.view().range(NUMBERS, ..).collect::<Result<Vec<_>>>()?, [(0, 7), (2, 7)]);
    Ok(())
}

#[test]
fn digest_depends_on_the_rows_alone() -> Result<()> {
    const MAPS: Table<u8, HashMap<u32, u32>> = Table::new("maps");
    let digest_after = |changes: &[(u8, Option<u32>)]| {
        let (mut state, _directory) = open();
        for (key, size) in changes {
            write(&mut state, |write| match size {
                Some(size) => write.insert(MAPS, key, &(0..*size).zip(1..).collect()),
                None => write.remove(MAPS, key).map(drop),
            })?;
        }
        state.digest(1)
    };
    let expected = digest_after(&[(1, Some(50)), (2, Some(60))])?;
    assert_eq!(
        digest_after(&[(2, Some(9)), (3, Some(1)), (1, Some(50)), (2, Some(60)), (3, None)])?,
        expected
    );
    assert_ne!(digest_after(&[(1, Some(60)), (2, Some(50))])?, expected);
    assert_ne!(digest_after(&[(1, Some(50)), (2, Some(60)), (3, Some(0))])?, expected);
    Ok(())
}

#[test]
fn snapshot_and_header_have_their_golden_bytes() -> Result<()> {
    let (mut state, _directory) = open();
    write(&mut state, |write| write.insert(NUMBERS, &7, &300))?;
    let bytes = snapshot(&mut state)?;
    let hash: &[u8] = &[6, 181, 248, 90, 94, 130, 61, 57];
    let checksums = [143, 202, 217, 100, 120, 0, 212, 136];
    let row = b"\x04\0\0\0n\0\0\x07\x12\0\0\0\xac\x02";
    let schemas = b"\x03\0\0\0\0\x01n\x20\0\0\0\x01\x01\x02u8\x01\x01\x07n: u32\n\0";
    let trailer = [0, 0, 0, 0, 0, 0, 0, 0, 12, 164, 80, 76, 47, 17, 238, 205];
    assert_eq!(bytes, [&[3, 1][..], schemas, &trailer, row, hash, &checksums, &[0; 4], hash].concat());

    let header = state.database.begin_read()?.open_table(HEADER)?.get_owned(3)?.expect("it has one");
    let (fields, trailer) = header.value().split_at(11);
    assert_eq!(fields, [1, 1, 134, 234, 226, 215, 229, 203, 224, 158, 57]);
    assert_eq!(trailer, [0, 0, 0, 0, 0, 0, 0, 0, 55, 190, 11, 75, 163, 96, 129, 96]);

    let restore = |bytes: &[u8]| Redb::<Plain>::restore(TempDir::new()?.path(), 1, &mut &*bytes)?.digest(1);
    assert_eq!(restore(&bytes)?, state.digest(1)?);
    assert!((0..bytes.len()).all(|end| restore(&bytes[..end]).is_err()));
    assert!(restore(b"\x01\x01\0\0\0\0").is_err());
    assert!(restore(b"\x03\x01\xff\xff\xff\xff").is_err_and(|error| error.to_string().contains("too large")));
    Ok(())
}

#[test]
fn kill_leaves_the_last_sync_and_needs_no_repair() -> Result<()> {
    let (mut state, directory) = open();
    let new = copy(&directory)?;
    write(&mut state, |write| write.insert(NUMBERS, &1, &1))?;
    state.sync()?;
    write(&mut state, |write| write.insert(NUMBERS, &1, &2))?;
    let once = copy(&directory)?;
    let reopened = Redb::<Plain>::open(once.path())?;
    assert_eq!((reopened.applied().get(), reopened.view().get(NUMBERS, &1)?), (1, Some(1)));
    for killed in [new, copy(&directory)?, copy(&once)?] {
        Database::builder().set_repair_callback(|repair| repair.abort()).open(killed.path().join(FILE))?;
    }
    Ok(())
}

#[test]
fn kill_during_the_first_open_leaves_an_empty_state() -> Result<()> {
    let directory = TempDir::new()?;
    fs::write(directory.path().join("new.redb"), [0; 5000])?;
    assert_eq!(Redb::<Plain>::open(directory.path())?.applied(), CommandIndex::default());
    Ok(())
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn replaced_pages_are_reused_without_a_sync() -> Result<()> {
    // Each of these counts as many bytes as a commit may leave unsynced.
    let heavy = |write: &Transaction, key| {
        write.store.batch().unsynced_bytes.update(|bytes| bytes + MAX_UNSYNCED_BYTES);
        write.insert(BLOBS, &key, &"x".repeat(100_000))
    };
    let (mut state, directory) = open();
    (0..40).try_for_each(|key| write(&mut state, |write| heavy(write, key)))?;
    state.sync()?;
    let allocated =
        |state: &Redb<Plain>| Result::<_>::Ok(state.database.begin_write()?.stats()?.allocated_pages());
    let before = allocated(&state)?;
    (0..40).try_for_each(|key| write(&mut state, |write| heavy(write, key)))?;
    assert!(allocated(&state)? < before * 5 / 4);
    assert_eq!(Redb::<Plain>::open(copy(&directory)?.path())?.applied().get(), 80);
    Ok(())
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn file_shrinks_after_its_rows_once_no_view_reads_it() -> Result<()> {
    let (mut state, directory) = open();
    let megabytes = || fs::metadata(directory.path().join(FILE)).map(|file| file.len() >> 20);
    let text = "x".repeat(140_000);
    write(&mut state, |write| (0..80).try_for_each(|key| write.insert(BLOBS, &key, &text)))?;
    state.shrink()?;
    let view = state.view();
    write(&mut state, |write| (0..79).try_for_each(|key| write.remove(BLOBS, &key).map(drop)))?;

    state.shrink()?;
    assert!(megabytes()? >= 20);
    assert_eq!(view.get(BLOBS, &0)?.as_ref(), Some(&text));

    drop(view);
    let before = snapshot(&mut state)?;
    state.shrink()?;
    assert!(megabytes()? < 3);
    assert!(snapshot(&mut state)? == before);

    let killed = copy(&directory)?;
    Database::builder().set_repair_callback(|repair| repair.abort()).open(killed.path().join(FILE))?;
    assert_eq!(Redb::<Plain>::open(killed.path())?.applied(), state.applied());
    Ok(())
}

#[test]
fn view_does_not_keep_the_file_open() -> Result<()> {
    let (mut state, directory) = open();
    write(&mut state, |write| (0..9).try_for_each(|key| write.insert(BLOBS, &key, &"x".repeat(3000))))?;
    let view = state.view();
    // A transaction is open.
    state.apply(EntryMeta::default(), &())?;
    drop(state);
    assert!(Redb::<Plain>::open(directory.path())?.view().get(BLOBS, &1)?.is_some());
    let error = view.get(BLOBS, &1).expect_err("it has ended");
    assert!(error.to_string().contains("take a new one"), "{error}");
    Ok(())
}

#[test]
fn events_are_taken_once_and_outlast_a_commit() -> Result<()> {
    let ((mut state, _directory), entry) = (open(), EntryMeta::default());
    state.apply(entry, &())?;
    state.commit(entry.index)?;
    assert_eq!(
        (state.take_events(), state.take_events()),
        (vec![Event::new("applied", &entry.index)], vec![])
    );
    Ok(())
}

#[test]
fn errors_say_what_to_do() -> Result<()> {
    let (mut state, directory) = open();
    write(&mut state, |write| write.insert(NUMBERS, &1, &300))?;
    let view = state.view();
    let mut other_value = view.range(Table::<u8, String>::new("n"), ..);
    let error = other_value.next().expect("a row").expect_err("it is a number").to_string();
    assert!(error.contains("`n` has changed from u32 to string") && error.contains("`migrate`"), "{error}");
    assert!(other_value.next().is_none());
    assert!(view.first(Table::<(), u32>::new("n")).is_err());

    fs::create_dir_all(directory.path().join("other").join(FILE))?;
    let error = Redb::<Plain>::open(&directory.path().join("other")).expect_err("it is no file");
    assert!(error.is::<std::io::Error>(), "{error:?}");
    Ok(())
}

#[test]
fn digest_depends_on_the_order_of_bytes() -> Result<()> {
    let digest_after = |change: &dyn Fn(&Transaction) -> Result<()>| {
        let (mut state, _directory) = open();
        write(&mut state, change)?;
        state.digest(1)
    };
    let of_text = |text: &str| digest_after(&|write| write.insert(BLOBS, &1, &text.into()));
    let of_bytes = |bytes: &[u8]| digest_after(&|write| write.insert(Table::new("b"), &(), &bytes.to_vec()));

    assert_ne!(of_text("pay 19")?, of_text("pay 91")?);
    assert_ne!(of_bytes(b"pay 19")?, of_bytes(b"pay 91")?);
    Ok(())
}

#[test]
fn row_that_cannot_be_stored_is_a_refusal() -> Result<()> {
    /// Reads one byte of the two that it writes.
    struct Lopsided(u16);

    impl Key for Lopsided {
        fn write(&self, to: &mut Vec<u8>) {
            Key::write(&self.0, to);
        }

        fn read(from: &mut &[u8]) -> Option<Self> {
            <u8 as Key>::read(from).map(|byte| Self(byte.into()))
        }
    }

    let (mut state, _directory) = open();
    let mut assert_refuses = |kind, text: &str, change: &dyn Fn(&Transaction) -> Result<()>| {
        let error = write(&mut state, change).expect_err(text);
        let error =
            crate::replica::applier::refusal::error_of(error.downcast_ref::<Refusal>().expect("a refusal"));
        assert!(error.kind() == kind && error.to_string().contains(text), "{error:?}");
    };
    let document = serde_json::json!({ "size": 3 });
    let long = "x".repeat(MAX_ROW_BYTES);

    assert_refuses(ErrorKind::Encoding, "`serde_json::value::Value`", &|write| {
        write.insert(Table::new("json"), &(), &document)
    });
    assert_refuses(ErrorKind::Encoding, "Lopsided", &|write| {
        write.insert(Table::new("k"), &Lopsided(1), &())
    });
    assert_refuses(ErrorKind::Refused, "split it", &|write| write.insert(BLOBS, &1, &long));
    write(&mut state, |write| write.insert(Table::new("json"), &(), &Json(document)))
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn refusal_undoes_its_own_call_and_no_other_of_its_batch() -> Result<()> {
    // The larger rows do not fit into the memory of the undo log.
    for row_bytes in [1, store::MAX_UNDO_BYTES / 2] {
        let text = |letter: &str| letter.repeat(row_bytes);
        let accepted = |write: &Transaction| {
            write.emit("accepted", &());
            (1..=3).try_for_each(|key| write.insert(BLOBS, &key, &text("a")))
        };
        let refused = |write: &Transaction| -> Result<()> {
            write.emit("refused", &());
            for letter in ["b", "c"] {
                (2..=4).try_for_each(|key| write.insert(BLOBS, &key, &text(letter)))?;
            }
            write.remove(BLOBS, &1)?;
            Err(Refusal::new(&"no").into())
        };
        let (mut expected, _directory) = open();
        write(&mut expected, accepted)?;

        let (mut state, _directory) = open();
        state.change(EntryMeta::default(), accepted)?;
        assert!(state.change(EntryMeta::default(), refused).is_err());
        state.commit(CommandIndex::new(1))?;

        assert!(snapshot(&mut state)? == snapshot(&mut expected)?);
        assert_eq!(state.take_events(), expected.take_events());
        assert_eq!(state.database.begin_read()?.list_tables()?.count(), 2);
    }
    Ok(())
}

/// Closes a state, replaces some bytes wherever its file has them, and opens it again.
fn damage(mut state: Redb<Plain>, directory: &TempDir, from: &[u8], to: &[u8]) -> Result<Redb<Plain>> {
    state.sync()?;
    drop(state);

    let file = directory.path().join(FILE);
    let mut bytes = fs::read(&file)?;
    let places = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(from)));
    assert!(!places.is_empty());
    for at in places {
        bytes[at..][..to.len()].copy_from_slice(to);
    }
    fs::write(file, bytes)?;
    Redb::open(directory.path())
}

fn is_damage<T>(result: Result<T>) -> bool {
    result.is_err_and(|error| error.is::<DamagedState>())
}

#[test]
fn damaged_value_is_neither_served_nor_copied() -> Result<()> {
    let damaged = || {
        let (mut state, directory) = open();
        write(&mut state, |write| write.insert(BLOBS, &1, &"pay 1000".into()))?;
        Result::<_>::Ok((damage(state, &directory, b"pay 1000", b"pay 9000")?, directory))
    };

    let (state, _directory) = damaged()?;
    assert!(is_damage(state.view().get(BLOBS, &1)));
    assert!(state.damage().is_some());

    let (mut state, _directory) = damaged()?;
    assert!(is_damage(snapshot(&mut state)));

    // The application cannot turn the error into a reply, which the other replicas would not give.
    let (mut state, _directory) = damaged()?;
    assert!(is_damage(state.change(EntryMeta::default(), |write| Ok(write.get(BLOBS, &1).is_ok()))));
    Ok(())
}

#[test]
fn damaged_key_hides_no_row() -> Result<()> {
    const NAMES: Table<String, ()> = Table::new("names");

    for flipped in [b"Aob", b"Zob"] {
        let (mut state, directory) = open();
        for name in ["Ann", "Bob", "Cyd"] {
            write(&mut state, |write| write.insert(NAMES, &name.into(), &()))?;
        }
        let state = damage(state, &directory, b"Bob", flipped)?;
        assert!(is_damage(state.view().get(NAMES, &"Bob".into())));
    }
    Ok(())
}

#[test]
fn state_that_has_lost_a_row_is_not_copied() -> Result<()> {
    let (mut state, _directory) = open();
    write(&mut state, |write| write.insert(NUMBERS, &7, &1))?;
    write(&mut state, |write| {
        write.store.batch().write.open_table(ROWS)?.remove(&b"n\0\0\x07"[..])?;
        Ok(())
    })?;
    assert!(is_damage(snapshot(&mut state)));
    Ok(())
}

/// The header of a page of the tree, its offsets, its keys and its values are all hit.
#[test]
#[ignore = "slow: .ci/deep runs it"]
fn flipped_bit_in_a_page_gives_no_wrong_row() -> Result<()> {
    const ROW_COUNT: u32 = 120;

    let (mut state, directory) = open();
    let text = |key: u32| format!("{key:040}");
    write(&mut state, |write| (0..ROW_COUNT).try_for_each(|key| write.insert(BLOBS, &key, &text(key))))?;
    state.sync()?;
    drop(state);

    let file = directory.path().join(FILE);
    let intact = fs::read(&file)?;
    let pages = intact.chunks(store::PAGE_BYTES).enumerate();
    let pages = pages.filter(|(_, page)| page.windows(5).any(|bytes| bytes == b"blobs"));
    let places = pages.flat_map(|(number, page)| {
        let used = (0..page.len()).filter(|at| *at < 4 || at % 41 == 0 && page[*at] != 0);
        used.map(move |at| number * store::PAGE_BYTES + at)
    });

    let mut noticed = 0;
    for at in places {
        let mut bytes = intact.clone();
        bytes[at] ^= 1 << (at % 7);
        fs::write(&file, bytes)?;

        let read_all = || {
            let state = Redb::<Plain>::open(directory.path())?;
            for key in 0..ROW_COUNT {
                assert_eq!(state.view().get(BLOBS, &key)?, Some(text(key)), "byte {at}");
            }
            Result::<()>::Ok(())
        };
        if let Err(error) = read_all() {
            assert!(error.is::<DamagedState>(), "byte {at}: {error}");
            noticed += 1;
        }
    }
    assert!(noticed > 50, "{noticed}");
    Ok(())
}

#[test]
fn emptied_file_is_damage_at_each_start() {
    let directory = tempfile::tempdir().unwrap();
    File::create(directory.path().join(FILE)).unwrap();

    for _ in 0..2 {
        let error = Redb::<Plain>::open(directory.path()).unwrap_err();
        assert!(error.is::<DamagedState>(), "{error}");
    }
}

#[test]
fn other_types_fail_a_read_and_are_no_refusal() -> Result<()> {
    let (mut original, _directory) = open();
    write(&mut original, |write| write.insert(NUMBERS, &1, &100))?;
    let directory = TempDir::new()?;
    let mut state = Redb::<Plain>::restore(directory.path(), 1, &mut &*snapshot(&mut original)?)?;

    let signed = Table::<u8, i32>::new("n");
    let error = state.view().get(signed, &1).expect_err("it would be 50");
    assert!(error.to_string().contains("`n` has changed from u32 to i32"), "{error}");
    let error = state.view().get(Table::<u16, u32>::new("n"), &1).expect_err("it would look absent");
    assert!(error.to_string().contains("from (u8) to (u16)"), "{error}");

    let refuse = |write: &Transaction| write.insert(signed, &1, &5).map_err(|_| Refusal::new(&"no").into());
    assert!(write(&mut state, refuse).is_err_and(|error| Refusal::find(&*error).is_none()));
    assert_eq!(state.view().get(Table::<u8, u64>::new("n"), &1)?, Some(100));
    Ok(())
}

#[test]
fn clocks_leave_the_key_that_the_first_release_compares() -> Result<()> {
    let (mut state, _directory) = open();
    let due = Timestamp::from_micros(5);
    write(&mut state, |write| write.insert(Table::new("t"), &5_u64, &5_u64))?;
    write(&mut state, |write| write.insert(Table::new("t"), &due, &due))?;

    let row = state.view().store.get(b"\0\x01t")?.expect("it is recorded");
    assert!(row.value.starts_with(b"\x01\x01\x03u64\x02\x01\x07t: u64\n"));
    assert_eq!(state.view().first(Table::new("t"))?, Some((5_u64, 5_u64)));
    assert!(state.view().first(Table::<WallTime, Timestamp>::new("t")).is_err());
    assert!(state.view().first(Table::<Timestamp, WallTime>::new("t")).is_err());
    Ok(())
}

#[test]
fn tick_refuses_a_loss_in_json_after_the_first_command_with_its_own_index() -> Result<()> {
    let lose = |write: &Transaction| write.insert(Table::new("json"), &(), &Json(Some(())));
    let entry = |index| EntryMeta::new(CommandIndex::new(index), Timestamp::default());
    let (mut state, _directory) = open();
    for (tick, command) in [(1, 1), (3, 4)] {
        write(&mut state, lose)?;
        state.tick(entry(tick))?;
        state.apply(entry(command), &())?;
    }
    state.commit(CommandIndex::new(4))?;

    let directory = TempDir::new()?;
    let mut restored = Redb::<Plain>::restore(directory.path(), 1, &mut &*snapshot(&mut state)?)?;
    for state in [&mut state, &mut restored] {
        assert!(write(state, lose).is_err_and(|error| Refusal::find(&*error).is_some()));
    }
    Ok(())
}

#[test]
fn declared_table_is_checked_when_its_rows_are_opened() -> Result<()> {
    struct Signed;

    impl RedbState for Signed {
        const TABLES: &[&dyn AnyTable] = &[&BLOBS, &Table::<u8, i32>::new("n")];
        type Command = ();
        type Reply = ();

        fn apply(_: &Transaction, _: EntryMeta, (): &()) -> Result<()> {
            Ok(())
        }
    }

    let (mut state, directory) = open();
    Redb::<Signed>::open(copy(&directory)?.path())?;
    write(&mut state, |write| write.insert(NUMBERS, &1, &100))?;

    let opened = Redb::<Signed>::open(copy(&directory)?.path());
    let restored = Redb::<Signed>::restore(TempDir::new()?.path(), 1, &mut &*snapshot(&mut state)?);
    for result in [opened, restored] {
        assert!(result.is_err_and(|error| error.to_string().contains("`n` has changed from u32 to i32")));
    }
    Ok(())
}

#[test]
fn types_of_a_table_outlast_a_kill() -> Result<()> {
    let (mut state, directory) = open();
    write(&mut state, |write| write.insert(NUMBERS, &1, &100))?;

    let killed = copy(&directory)?;
    let mut state = Redb::<Plain>::open(killed.path())?;
    assert!(write(&mut state, |write| write.insert(Table::new("n"), &1_u8, &100_i32)).is_err());
    Ok(())
}

#[test]
fn refused_first_write_leaves_the_schema_to_the_next() -> Result<()> {
    let (mut state, _directory) = open();
    let refuse = |write: &Transaction| write.insert(NUMBERS, &1, &1).and(Err(Refusal::new(&"no").into()));
    assert!(write(&mut state, refuse).is_err());
    write(&mut state, |write| write.insert(NUMBERS, &1, &100))?;
    assert!(state.view().get(Table::<u8, i32>::new("n"), &1).is_err());
    Ok(())
}

#[test]
fn higher_version_frees_only_the_types_of_an_empty_table() -> Result<()> {
    let (mut state, _directory) = open();
    write(&mut state, |write| {
        write.insert(NUMBERS, &1, &100)?;
        write.insert(BLOBS, &1, &String::new())?;
        write.remove(BLOBS, &1).map(drop)
    })?;

    let entry = EntryMeta { version: 2, ..EntryMeta::default() };
    state.migrate(entry)?;
    state.change(entry, |write| write.insert(Table::new("blobs"), &1_u8, &true))?;
    assert!(state.change(entry, |write| write.insert(Table::new("n"), &2_u8, &true)).is_err());
    Ok(())
}

#[test]
fn builds_with_compatible_types_have_one_digest() -> Result<()> {
    let [(mut old, _old), (mut new, _new)] = [open(), open()];
    write(&mut old, |write| write.insert(Table::new("t"), &(), &(7_u16, b"abc".to_vec())))?;
    write(&mut new, |write| write.insert(Table::new("t"), &(), &(7_u128, bytes::Bytes::from("abc"))))?;
    assert_eq!(old.digest(1)?, new.digest(1)?);

    // The hash of this row would ignore the order.
    let unknown = (7_u16, std::collections::LinkedList::from(*b"abc"));
    assert!(write(&mut old, |write| write.insert(Table::new("t"), &(), &unknown)).is_err());
    Ok(())
}

#[test]
fn migration_that_leaves_old_rows_fails() -> Result<()> {
    /// Rewrites the row 1.
    struct Partial;

    impl RedbState for Partial {
        const VERSION: u8 = 2;
        type Command = u8;
        type Reply = ();

        fn apply(write: &Transaction, _: EntryMeta, key: &u8) -> Result<()> {
            write.insert(NUMBERS, key, &100)
        }

        fn migrate(write: &Transaction, _: EntryMeta) -> Result<()> {
            write.insert(Table::new("n"), &1_u8, &100_i32)
        }
    }

    for key in [1, 2] {
        let directory = TempDir::new()?;
        let mut state = Redb::<Partial>::open(directory.path())?;
        state.apply(EntryMeta::default(), &key)?;
        assert_eq!(state.migrate(EntryMeta { version: 2, ..EntryMeta::default() }).is_ok(), key == 1);
    }
    Ok(())
}

#[test]
fn new_field_takes_no_sync_and_its_row_names_its_version() -> Result<()> {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Job(u8, #[serde(with = "quorate::Since::<2>")] u8);
    const JOBS: Table<u8, Job> = Table::new("j");

    struct Second;

    impl RedbState for Second {
        const VERSION: u8 = 2;
        type Command = u8;
        type Reply = ();

        fn apply(write: &Transaction, _: EntryMeta, key: &u8) -> Result<()> {
            write.insert(JOBS, key, &Job(7, 3))
        }
    }

    let directory = TempDir::new()?;
    let mut state = Redb::<Second>::open(directory.path())?;
    for (version, needs_sync, attempts) in [(1, true, 0), (2, false, 3)] {
        let entry = EntryMeta { version, ..EntryMeta::new(state.applied().next(), Timestamp::default()) };
        state.apply(entry, &version)?;
        assert_eq!(state.may_commit_durably(), needs_sync);
        state.commit(entry.index)?;
        assert_eq!(state.view().get(JOBS, &version)?, Some(Job(7, attempts)));
    }
    assert_eq!(state.view().get(JOBS, &1)?, Some(Job(7, 0)));

    let path = [b'j', 0, 0, 2];
    let stored = Row::seal_in(2, &path, vec![7, 3], 9);
    let inverted_checksum = (!crc32fast::hash(&path)).to_le_bytes();
    assert_eq!(stored[..15], [&[7, 3, 2, 9, 0, 0, 0, 0, 0, 0, 0][..], &inverted_checksum].concat());
    Ok(())
}
