//! The flash store meets requirements 9 to 14 of `docs/driver.md`.

mod support;

use quorate::{ClusterId, NodeId, SnapshotId};
use quorate_radio::{Flash, FlashError, FlashOptions, Store};
use support::model::{perform, records};
use support::nor::{Nor, NorError};
use support::record_machine::{SnapshotContent, StoreWrite, snapshot_id};

type Device = Nor<4, 256>;

const OPTIONS: FlashOptions = FlashOptions {
    cluster: ClusterId::new(7),
    node: NodeId::new(3),
    start_bytes: 0,
    pages: 40,
    record_bytes: 400,
    snapshot_bytes: 300,
};

fn device() -> Device {
    Device::new(40, 1)
}

fn open(device: &mut Device) -> Flash<&mut Device> {
    Flash::open(device, OPTIONS).expect("it opens")
}

fn append_record(byte: u8, len: usize) -> StoreWrite {
    StoreWrite::Append(vec![byte; len])
}

fn checkpoint(byte: u8, len: usize, snapshot: Option<SnapshotId>) -> StoreWrite {
    StoreWrite::Checkpoint { snapshot, record: vec![byte; len] }
}

#[test]
fn records_are_replayed_in_order_after_each_reboot() {
    let mut device = device();
    let mut expected = Vec::new();
    for incarnation in 1..=4_u8 {
        let mut flash = open(&mut device);
        assert_eq!(flash.incarnation(), u32::from(incarnation));
        assert_eq!(records(&mut flash).expect("the store is valid"), expected);
        for len in [0, 1, 7, 120, 250] {
            perform(&mut flash, &append_record(incarnation, len)).expect("there is room");
            expected.push(vec![incarnation; len]);
        }
        assert_eq!(records(&mut flash).expect("the store is valid"), expected);
    }
}

#[test]
fn checkpoint_replaces_earlier_records() {
    let mut device = device();
    let mut flash = open(&mut device);
    for round in 0..50_u8 {
        for _ in 0..3 {
            perform(&mut flash, &append_record(round, 100)).expect("there is room");
        }
        perform(&mut flash, &checkpoint(round, 390, None)).expect("there is room");
        assert_eq!(records(&mut flash).expect("the store is valid"), [vec![round; 390]]);
    }
    assert_eq!(records(&mut open(&mut device)).expect("the store is valid"), [vec![49; 390]]);
}

#[test]
fn incoming_snapshot_resumes_after_reboot() {
    let (mut device, of) = (device(), snapshot_id(9, 200));
    for offset in [0, 64, 128] {
        let mut flash = open(&mut device);
        let have = if offset == 0 { vec![] } else { vec![(of, offset)] };
        assert_eq!(flash.snapshots()[..], have[..]);
        // A gap is refused. Repeated bytes are accepted.
        let hole = StoreWrite::SnapshotChunk { of, offset: offset + 1, len: 10 };
        assert_eq!(perform(&mut flash, &hole), Err(FlashError::OutOfOrder { next_offset: offset as u32 }));
        perform(
            &mut flash,
            &StoreWrite::SnapshotChunk { of, offset: offset / 2, len: (offset - offset / 2) as usize + 64 },
        )
        .expect("there is room");
    }
    let mut flash = open(&mut device);
    perform(&mut flash, &StoreWrite::SnapshotChunk { of, offset: 192, len: 8 }).expect("there is room");
    perform(&mut flash, &checkpoint(1, 10, Some(of))).expect("it is whole");
    let mut bytes = [0; 200];
    let mut flash = open(&mut device);
    assert_eq!(flash.snapshots(), [(of, 200)]);
    assert_eq!(flash.read_snapshot(of, 0, &mut bytes), Ok(true));
    assert_eq!(bytes[..], SnapshotContent(of).bytes(0, 200));
    assert_eq!(flash.read_snapshot(of, 70, &mut bytes[..100]), Ok(true));
    assert_eq!(bytes[..100], SnapshotContent(of).bytes(70, 100));
    assert_eq!(flash.read_snapshot(of, 101, &mut bytes[..100]), Ok(false), "beyond its end");
    assert_eq!(flash.read_snapshot(snapshot_id(8, 200), 0, &mut bytes), Ok(false));
}

/// Receives a snapshot of maximum length in chunks of 64 bytes, with a restart in between.
fn receive_longest_snapshot<const WORD: usize, const PAGE: usize>() {
    let options = FlashOptions { snapshot_bytes: 20_000, ..OPTIONS };
    let pages = options.min_pages::<Nor<WORD, PAGE>>();
    let options = FlashOptions { pages, ..options };
    let (mut device, of) = (Nor::<WORD, PAGE>::new(pages as usize, 1), snapshot_id(9, 20_000));
    for part in [0..10_000, 10_000..20_000] {
        let mut flash = Flash::open(&mut device, options).expect("it opens");
        for offset in part.clone().step_by(64) {
            let len = (part.end - offset).min(64) as usize;
            let taken = perform(&mut flash, &StoreWrite::SnapshotChunk { of, offset, len });
            assert_eq!(taken, Ok(()), "words of {WORD}, pages of {PAGE}: at {offset}");
        }
        assert_eq!(flash.snapshots(), [(of, part.end)]);
    }
}

#[test]
fn longest_snapshot_fits_for_any_word_size() {
    receive_longest_snapshot::<4, 256>();
    receive_longest_snapshot::<8, 512>();
    receive_longest_snapshot::<16, 1024>();
    receive_longest_snapshot::<32, 1024>();
}

#[test]
fn incoming_snapshot_restarts_when_reboots_used_up_its_pages() {
    let (mut device, of) = (device(), snapshot_id(9, 300));
    let mut refused = 0;
    // First one chunk per incarnation, each of which takes a page, and then all remaining chunks.
    for incarnation in 0..12 {
        let mut flash = open(&mut device);
        for _ in 0..if incarnation < 6 { 1 } else { 300 } {
            let have = flash.snapshots().first().map_or(0, |(_, have)| *have);
            // Later chunks are longer than a page.
            let len = if have < 60 { 15 } else { 192 }.min(300 - have) as usize;
            match perform(&mut flash, &StoreWrite::SnapshotChunk { of, offset: have, len }) {
                Ok(()) if have + len as u64 == 300 => {
                    return assert!(refused > 0, "the pages were never used up");
                }
                Ok(()) => {}
                Err(error) => {
                    assert_eq!(error, FlashError::Full);
                    refused += 1;
                    break;
                }
            }
        }
    }
    panic!("refused {refused} times");
}

#[test]
fn checkpoint_keeps_only_its_snapshot() {
    let mut device = device();
    let mut flash = open(&mut device);
    let (first, second, coming) = (snapshot_id(5, 300), snapshot_id(9, 280), snapshot_id(12, 300));
    assert_eq!(perform(&mut flash, &checkpoint(1, 10, Some(first))), Err(FlashError::MissingSnapshot));
    perform(&mut flash, &StoreWrite::LocalSnapshot(first)).expect("there is room");
    perform(&mut flash, &checkpoint(1, 10, Some(first))).expect("it is whole");
    perform(&mut flash, &StoreWrite::SnapshotChunk { of: coming, offset: 0, len: 64 })
        .expect("there is room");
    perform(&mut flash, &StoreWrite::LocalSnapshot(second)).expect("there is room");
    assert_eq!(flash.snapshots(), [(first, 300), (coming, 64), (second, 280)]);
    perform(&mut flash, &checkpoint(2, 10, Some(second))).expect("it is whole");
    assert_eq!(flash.snapshots(), [(second, 280)]);
    assert_eq!(perform(&mut flash, &checkpoint(3, 10, Some(coming))), Err(FlashError::MissingSnapshot));
    assert_eq!(open(&mut device).snapshots(), [(second, 280)]);
}

#[test]
fn full_flash_loses_nothing_and_checkpoint_frees_space() {
    let mut device = device();
    let mut flash = open(&mut device);
    let mut expected = Vec::new();
    let mut tight_at = None;
    let refused = loop {
        match perform(&mut flash, &append_record(expected.len() as u8, 90)) {
            Ok(()) => expected.push(vec![expected.len() as u8; 90]),
            Err(error) => break error,
        }
        assert!(expected.len() < 1000, "it never fills up");
        tight_at = tight_at.or_else(|| flash.needs_checkpoint().then_some(expected.len()));
    };
    assert_eq!(refused, FlashError::Full);
    assert!(tight_at.is_some_and(|at| at + 4 <= expected.len()), "it is tight well before it is full");
    assert_eq!(records(&mut flash).expect("the store is valid"), expected);
    assert_eq!(records(&mut open(&mut device)).expect("the store is valid"), expected);
    let mut flash = open(&mut device);
    perform(&mut flash, &checkpoint(1, 400, None)).expect("a restart has room of its own");
    assert!(!flash.needs_checkpoint());
    for _ in 0..4 {
        perform(&mut flash, &append_record(1, 90)).expect("there is room again");
    }
    let long = append_record(1, 401);
    assert_eq!(perform(&mut flash, &long), Err(FlashError::TooLong { limit_bytes: 400 }));
}

#[test]
fn reboots_neither_fill_the_flash_nor_wear_it_unevenly() {
    let mut device = device();
    perform(&mut open(&mut device), &append_record(1, 90)).expect("there is room");
    for epoch in 2..600 {
        assert_eq!(open(&mut device).incarnation(), epoch);
    }
    assert_eq!(records(&mut open(&mut device)).expect("the store is valid"), [vec![1; 90]]);
    let worn = device.erases.iter().filter(|erases| **erases > 20).count();
    assert!(worn >= 36, "boots wear {worn} pages only: {:?}", device.erases);
}

#[test]
fn foreign_newer_or_used_flash_is_refused() {
    let mut device = device();
    perform(&mut open(&mut device), &append_record(1, 90)).expect("there is room");
    let other = FlashOptions { node: NodeId::new(4), ..OPTIONS };
    let foreign = FlashError::WrongNode;
    assert_eq!(Flash::open(&mut device, other).map(|_| ()), Err(foreign));
    let other = FlashOptions { cluster: ClusterId::new(8), ..OPTIONS };
    assert_eq!(Flash::open(&mut device, other).map(|_| ()), Err(foreign));

    // A page of a later format: its first 12 bytes are as ever.
    let mut later = Device::new(40, 1);
    let head = [b'q', b'r', b't', b'f', 2, 0, 0, 0, 0xD4, 0x8A, 0xE7, 0x52];
    later.overwrite(0, &head);
    assert_eq!(Flash::open(&mut later, OPTIONS).map(|_| ()), Err(FlashError::UnknownVersion(2)));

    let mut used = Device::new(40, 1);
    used.overwrite(256 * 3 + 17, b"an old program");
    assert_eq!(Flash::open(&mut used, OPTIONS).map(|_| ()), Err(FlashError::NotEmpty { page: 3 }));
    Flash::erase(&mut used, OPTIONS).expect("it can be erased");
    assert_eq!(open(&mut used).incarnation(), 1);
}

#[test]
fn invalid_options_are_refused() {
    let mut device = device();
    let needed = OPTIONS.min_pages::<Device>();
    let small = FlashOptions { pages: needed - 1, ..OPTIONS };
    assert_eq!(Flash::open(&mut device, small).map(|_| ()), Err(FlashError::TooSmall { pages: needed }));
    let beyond = FlashOptions { pages: 41, ..OPTIONS };
    assert!(matches!(Flash::open(&mut device, beyond), Err(FlashError::InvalidOptions(_))));
    let within = FlashOptions { start_bytes: 100, ..OPTIONS };
    assert!(matches!(Flash::open(&mut device, within), Err(FlashError::InvalidOptions(_))));
}

#[test]
fn failed_write_poisons_the_store_until_reopened() {
    let mut device = device();
    let mut flash = open(&mut device);
    perform(&mut flash, &append_record(1, 90)).expect("there is room");
    device.power_cut_at = Some(device.operations + 200);
    let mut flash = open(&mut device);
    let failed = (0..100).find_map(|_| perform(&mut flash, &append_record(2, 20)).err());
    assert_eq!(failed, Some(FlashError::Device(NorError::PowerOff)));
    assert_eq!(perform(&mut flash, &append_record(3, 20)), Err(FlashError::Poisoned));
    assert_eq!(
        perform(&mut flash, &StoreWrite::LocalSnapshot(snapshot_id(4, 40))),
        Err(FlashError::Poisoned)
    );
}

#[test]
fn worn_page_is_reported() {
    let mut device = device();
    device.worn_byte = Some(2 * 256 + 100);
    let mut flash = open(&mut device);
    let worn = (0..20).find_map(|_| perform(&mut flash, &append_record(2, 50)).err());
    assert_eq!(worn, Some(FlashError::Worn { page: 2 }));
    assert_eq!(perform(&mut flash, &append_record(3, 20)), Err(FlashError::Poisoned));
}
