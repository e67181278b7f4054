//! Golden bytes of the file formats. A change needs a new format version.

use super::{IDENTITY, open};
use crate::error::Error;
use crate::format::{
    DecodedRecord, FrameHeader, HeaderError, RecordHeader, SegmentHeader, decode_header, encode_header,
    split_record,
};
use crate::memory::MemoryDisk;
use crate::names;
use crate::options::{Identity, Retained};
use crate::segment::BatchRead;

const HEADER: SegmentHeader = SegmentHeader {
    identity: IDENTITY,
    number: 3,
    base: 2,
    first_batch: 0x1122,
    salt: 0x0102_0304_0506_0708,
};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn segment_header_encoding_is_stable() {
    let expected = concat!(
        "7172742d6c6f6700", // qrt-log
        "05000000f8e6fd36", // version, checksum so far
        "c100000000000000", // cluster
        "0700000000000000", // node
        "0300000000000000", // number
        "0200000000000000", // base
        "2211000000000000", // first batch
        "0807060504030201", // salt
        "a5f9ed03",         // checksum
    );
    assert_eq!(hex(&HEADER.encode()), expected);
    assert_eq!(SegmentHeader::decode(&HEADER.encode()), Ok(HEADER));
}

#[test]
fn batch_and_high_water_mark_encoding_is_stable() {
    let disk = MemoryDisk::new();
    let (mut log, _) = open(&disk).unwrap();
    log.tail.seed = HEADER.seed();
    log.append_with(0, |buffer| buffer.extend_from_slice(b"one")).unwrap();
    log.append_entries(0x12345, 300, b"two!").unwrap();
    log.partial_checkpoint(1, b"three", Retained { entries: 5..9, snapshots_from: 4 }).unwrap();
    log.sync().unwrap();
    let batch = concat!(
        "1ad34e8f",         // checksum
        "aa2438ea",         // checksum of the body
        "2a000000",         // length of the body
        "03000000",         // records
        "0100000000000000", // number of the batch
        "0100000000000000", // base: the oldest needed segment
        "05000000",
        "0000",
        "6f6e65", // group 0: one
        "09000000",
        "8a8d09ac02",
        "74776f21", // group 0x12345, entries from 300: two!
        "08000000",
        "030905",
        "7468726565", // group 1, checkpoint with entries from 9, retains those from 5: three
    );
    assert_eq!(hex(&disk.read("0000000000000001.log")[4096..8192]), format!("{batch:0<8192}"));
    assert_eq!(log.tail_end, 8192);
    let mark = concat!(
        "7172742d6d61726b", // qrt-mark
        "050000004f489117", // version, checksum so far
        "c100000000000000", // cluster
        "0700000000000000", // node
        "0100000000000000", // the last durable batch
        "fae5635b",         // checksum
    );
    assert_eq!(hex(&disk.read(names::HIGH_WATER_MARK)), mark);
}

#[test]
fn other_version_is_distinguished_from_damage() {
    let mut header = HEADER.encode();
    header[8] = 3;
    assert_eq!(SegmentHeader::decode(&header), Err(HeaderError::Damaged));
    let checksum = crc32fast::hash(&header[..12]);
    header[12..16].copy_from_slice(&checksum.to_le_bytes());
    assert_eq!(SegmentHeader::decode(&header), Err(HeaderError::Version(3)));

    let disk = MemoryDisk::new();
    drop(open(&disk).unwrap());
    disk.tamper("0000000000000001.log", |bytes| bytes[..16].copy_from_slice(&header[..16]));
    assert!(matches!(open(&disk), Err(Error::Version { found: 3, .. })));
}

#[test]
fn any_flipped_bit_damages_a_header() {
    let header = HEADER.encode();
    for bit in 0..header.len() * 8 {
        let mut damaged = header.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(SegmentHeader::decode(&damaged), Err(HeaderError::Damaged), "bit {bit}");
    }
    for length in 0..header.len() {
        assert_eq!(SegmentHeader::decode(&header[..length]), Err(HeaderError::Damaged));
    }
}

#[test]
fn header_of_another_file_kind_is_rejected() {
    let identity = Identity { cluster: 1, node: 2 };
    let header = encode_header(*b"qrt-mark", identity, [5]);
    assert_eq!(decode_header::<1>(*b"qrt-mark", &header), Ok((identity, [5])));
    assert_eq!(decode_header::<1>(*b"qrt-snap", &header), Err(HeaderError::Damaged));
}

#[test]
fn record_headers_round_trip_in_one_encoding() {
    for group in (0..64).flat_map(|bit| [0, 1 << bit, (1 << bit) - 1, u64::MAX >> bit]) {
        for retained in [None, Some(group / 3)] {
            let header = RecordHeader { group, first: group / 2, retained };
            let mut bytes = Vec::new();
            header.encode(&mut bytes);
            assert!(bytes.len() as u64 <= crate::format::MAX_RECORD_HEADER_BYTES);
            let mut framed = (bytes.len() as u32 + 1).to_le_bytes().to_vec();
            framed.extend(&bytes);
            framed.push(7);
            let entry = DecodedRecord { header, bytes: &[7] };
            assert_eq!(split_record(&framed), Some((entry, &[][..])));
        }
    }
    // Empty, incomplete and needlessly long headers, and groups of more than 64 bits.
    let too_long = [&[0xFF; 9][..], &[0x0F, 0, 0]].concat();
    let too_many = [&[0xFF; 10][..], &[1, 0, 0]].concat();
    for bytes in [&[][..], &[0x80], &[1, 0], &[0x80, 0, 0], &[0x82, 0x80, 0, 0], &too_long, &too_many] {
        let mut framed = (bytes.len() as u32).to_le_bytes().to_vec();
        framed.extend(bytes);
        assert_eq!(split_record(&framed), None, "{bytes:?}");
    }
}

#[test]
fn complete_batch_of_another_format_is_not_truncated() {
    let name = "0000000000000001.log";
    let body = b"neither a base nor records";
    let disk = MemoryDisk::new();
    let seed = open(&disk).unwrap().0.tail.seed;
    let frame = FrameHeader {
        body_checksum: crc32fast::hash(body),
        body_bytes: body.len() as u32,
        records: 1,
        batch: 1,
    };
    let batch = [&frame.encode(seed, 4096)[..], body].concat();
    disk.tamper(name, |bytes| bytes[4096..][..batch.len()].copy_from_slice(&batch));
    assert!(matches!(open(&disk), Err(Error::Corrupt { offset: 4096, .. })));
}

#[test]
fn batch_longer_than_its_segment_is_not_allocated() {
    let disk = MemoryDisk::new();
    let (log, _) = open(&disk).unwrap();
    let frame = FrameHeader { body_checksum: 0, body_bytes: 1 << 20, records: 1, batch: 1 };
    let header = frame.encode(log.tail.seed, 4096);
    disk.tamper(&names::segment(1), |bytes| bytes[4096..][..header.len()].copy_from_slice(&header));

    let mut body = Vec::new();
    assert!(matches!(log.tail.read_batch(4096, 1, &mut body), Ok(BatchRead::Torn { .. })));
    assert_eq!(body.capacity(), 0);
}

#[test]
fn segment_with_an_impossible_batch_number_is_corrupt() {
    for first_batch in [0, u64::MAX] {
        let disk = MemoryDisk::new();
        let header = SegmentHeader { first_batch, ..open(&disk).unwrap().0.tail.header }.encode();
        disk.tamper(&names::segment(1), |bytes| bytes[..header.len()].copy_from_slice(&header));

        assert!(matches!(open(&disk), Err(Error::Corrupt { offset: 0, .. })), "{first_batch}");
    }
}
