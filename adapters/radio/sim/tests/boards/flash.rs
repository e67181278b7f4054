//! The flash store meets requirements 9 to 14 of `docs/library/reference/drivers-and-storage.md`, whenever
//! its power is cut.

use embassy_futures::yield_now;
use embedded_storage::nor_flash::{ErrorType, NorFlash, ReadNorFlash};
use embedded_storage_async::nor_flash as asynchronous;
use quorate::space::Fixed;
use quorate::two_phase::{self, ByRole, Message, Participants, Transaction, coordinator, participant};
use quorate::{
    Batch, ClusterId, Index, Input, Instant, Machine, NodeId, Position, Rng, SnapshotId, Term, TxId,
    TxTimestamp, Unrestored,
};
use quorate_embassy::BlockOn;
use quorate_radio::{Error, Flash, FlashError, FlashOptions, StoredMachine};
use quorate_radio_sim::{Nor, NorError, Wear};

type Store<'d, F> = Flash<&'d mut F>;
type Result<T> = std::result::Result<T, FlashError<NorError>>;
type Small = Nor<4, 256>;

const OPTIONS: FlashOptions = FlashOptions {
    cluster: ClusterId::new(7),
    node: NodeId::new(3),
    start_bytes: 0,
    pages: 32,
    record_bytes: 400,
    snapshot_bytes: 300,
};

#[derive(Clone, Debug)]
enum Write {
    Append(Vec<u8>),
    Checkpoint(Vec<u8>, Option<SnapshotId>),
    Chunk(SnapshotId, u64),
    Snapshot(SnapshotId),
}

fn content(id: SnapshotId) -> Vec<u8> {
    (0..id.size_bytes).map(|at| (at * 7 + id.last_included.index.get() + (at >> 6)) as u8).collect()
}

fn snapshot(index: u64, size: u64) -> SnapshotId {
    SnapshotId::new(Position { term: Term::new(1), index: Index::new(index) }, size)
}

fn perform<F: NorFlash<Error = NorError>>(store: &mut Store<'_, F>, write: &Write) -> Result<()> {
    match *write {
        Write::Append(ref record) => store.append(record),
        Write::Checkpoint(ref record, keep) => store.checkpoint(record, keep),
        Write::Chunk(id, at) => {
            store.write_chunk(id, at, &content(id)[at as usize..(at + 64).min(id.size_bytes) as usize])
        }
        Write::Snapshot(id) => store.write_snapshot(id, &content(id)),
    }
}

/// What a store holds.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    log: Vec<Vec<u8>>,
    kept: Option<SnapshotId>,
    incoming: Option<(SnapshotId, u64)>,
    local: Option<SnapshotId>,
}

impl Model {
    fn next_write(&self, rng: &mut Rng, needs_checkpoint: bool) -> Write {
        let (fresh, byte) =
            (snapshot(rng.next() >> 8 & Index::new(u64::MAX).get(), 1 + rng.below(300)), rng.next() as u8);
        let received = self.incoming.filter(|(id, bytes)| id.size_bytes == *bytes).map(|(id, _)| id);
        match (rng.below(12), self.incoming) {
            (choice, _) if choice == 0 || needs_checkpoint => {
                Write::Checkpoint(vec![byte; rng.below(401) as usize], received.or(self.local).or(self.kept))
            }
            (1, _) => Write::Snapshot(fresh),
            (2..=6, Some((id, bytes))) if bytes < id.size_bytes => Write::Chunk(id, bytes),
            (2..=3, _) => Write::Chunk(fresh, 0),
            _ => Write::Append(vec![byte; rng.below(if byte < 16 { 401 } else { 60 }) as usize]),
        }
    }

    /// The states that a write leads through. A snapshot gives up its predecessor before it has a byte.
    fn steps(&self, write: &Write) -> [Self; 3] {
        let (mut begun, mut done) = (self.clone(), self.clone());
        match *write {
            Write::Append(ref record) => done.log.push(record.clone()),
            Write::Checkpoint(ref record, kept) => {
                done = Self { log: vec![record.clone()], kept, ..Self::default() }
            }
            Write::Chunk(id, at) => {
                (begun.incoming, done.incoming) =
                    (self.incoming.filter(|_| at > 0), Some((id, (at + 64).min(id.size_bytes))));
            }
            Write::Snapshot(id) => (begun.local, done.local) = (None, Some(id)),
        }
        [self.clone(), begun, done]
    }

    fn is_in<F: NorFlash<Error = NorError>>(&self, store: &mut Store<'_, F>) -> Result<bool> {
        let whole = self.kept.into_iter().chain(self.local).map(|id| (id, id.size_bytes));
        let (expected, found): (Vec<_>, _) = (whole.chain(self.incoming).collect(), store.snapshots());
        for &(id, len) in &found {
            let (mut bytes, from) = (vec![0; len as usize], len as usize / 3);
            assert!(store.read_snapshot(id, from as u64, &mut bytes[from..])?);
            assert!(store.read_snapshot(id, 0, &mut bytes[..from])?);
            assert_eq!(bytes, content(id)[..len as usize]);
        }
        let has_log = store.read_log(&mut [0; 872])?.eq(self.log.iter().map(Vec::as_slice));
        Ok(has_log && found.len() == expected.len() && expected.iter().all(|stored| found.contains(stored)))
    }
}

/// A board, with the states that its store may be in.
struct Board {
    possible: Vec<Model>,
    incarnation: u32,
    rng: Rng,
}

impl Board {
    fn new(seed: u64) -> Self {
        Self { possible: vec![Model::default()], incarnation: 0, rng: Rng::new(seed) }
    }

    /// Opens the store, checks it, and writes to it.
    fn boot<F: NorFlash<Error = NorError>>(
        &mut self,
        device: &mut F,
        options: FlashOptions,
        writes: usize,
    ) -> Result<()> {
        let mut store = Flash::open(device, options)?;
        assert!(std::mem::replace(&mut self.incarnation, store.incarnation()) < store.incarnation());
        let before = self.possible.clone();
        self.possible.retain(|model| model.is_in(&mut store).expect("nothing is damaged"));
        assert!(!self.possible.is_empty(), "{:?} is none of {before:?}", store.snapshots());
        for _ in 0..writes {
            let write = self.possible[0].next_write(&mut self.rng, store.needs_checkpoint());
            self.possible = self.possible[0].steps(&write).to_vec();
            perform(&mut store, &write)?;
            self.possible.drain(..2);
        }
        Ok(())
    }
}

/// Cuts the power again and again: during a boot, during a move to a new segment, or anywhere. `POWER_CUTS`
/// sets how often. On every other board, as many pages wear out as the region tolerates.
fn cut_power<const WORD: usize, const PAGE: usize, const READ: usize>(pages: Option<u32>, has_ecc: bool) {
    let cuts = std::env::var("POWER_CUTS").map_or(300, |cuts| cuts.parse().expect("a number"));
    let pages = pages.unwrap_or(OPTIONS.min_pages::<Nor<WORD, PAGE, READ>>());
    let options = FlashOptions { start_bytes: PAGE as u32, pages, ..OPTIONS };
    // Each board starts with blank flash.
    for seed in 0..cuts / 50 {
        let (mut device, mut board) =
            (Nor::<WORD, PAGE, READ>::new(pages as usize + 1, seed), Board::new(seed));
        device.has_ecc = has_ecc;
        let tolerated = pages / OPTIONS.min_pages::<Nor<WORD, PAGE, READ>>() - 1;
        for cut in 0..50 {
            while seed % 2 == 1 && device.wear.len() < tolerated as usize && board.rng.below(3) == 0 {
                device.wear_out(1 + board.rng.below(pages.min(cut + 2).into()) as usize);
            }

            let words =
                [60, 600, 2_400, 4 * PAGE.min(2_048)][if cut < 5 { 0 } else { board.rng.below(4) as usize }];
            device.power_cut_after = Some(board.rng.below(2 + (words / WORD) as u64));
            if cut >= 5 && board.rng.below((PAGE / 1_024).max(4) as u64) == 0 {
                // Far enough for a segment to fill up.
                device.power_cut_after =
                    Some((PAGE / WORD) as u64 * 3 / 4 + board.rng.below((PAGE / WORD) as u64 * 8));
            }
            let ended = board.boot(&mut device, options, usize::MAX);
            assert_eq!(ended, Err(FlashError::Device(NorError::PowerOff)), "seed {seed}, cut {cut}");
            device.power_on();
        }
        assert_eq!(board.boot(&mut device, options, 0), Ok(()));
        assert_eq!(device.erases[0], 0, "the page before the region is not touched");
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn power_cuts_lose_nothing_on_eight_pages_of_4_kb() {
    cut_power::<4, 4096, 1>(Some(8), false);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn power_cuts_lose_nothing_on_four_sectors_of_128_kb_with_error_correction() {
    cut_power::<32, 131_072, 1>(Some(4), true);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn power_cuts_lose_nothing_on_pages_of_2_kb_with_error_correction() {
    cut_power::<8, 2048, 8>(None, true);
    cut_power::<8, 2048, 8>(Some(12), true);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn power_cuts_lose_nothing_on_two_pages_of_single_bytes() {
    cut_power::<1, 4096, 1>(Some(2), false);
}

#[test]
fn power_cuts_lose_nothing_on_pages_shorter_than_a_record() {
    cut_power::<4, 256, 4>(None, false);
    cut_power::<4, 256, 4>(Some(4 * OPTIONS.min_pages::<Small>()), false);
}

/// Damages a store with a history in each of several ways. Returns how often that was detected, and how often
/// it did no harm.
fn damage(ways: usize, change: impl Fn(&mut Small, usize)) -> (usize, usize) {
    let (mut detected, mut harmless) = (0, 0);
    for seed in 0..4 {
        let (mut device, mut board) = (Small::new(32, seed), Board::new(seed));
        [40, 1, 30]
            .into_iter()
            .for_each(|writes| board.boot(&mut device, OPTIONS, writes).expect("the power stays"));
        for way in 0..ways {
            let mut device = device.clone();
            change(&mut device, way);
            match Flash::open(&mut device, OPTIONS).and_then(|mut store| board.possible[0].is_in(&mut store))
            {
                Ok(is_whole) => {
                    assert!(is_whole, "seed {seed}: damage {way} has gone unnoticed");
                    harmless += 1;
                }
                Err(FlashError::Corrupt { .. } | FlashError::NotEmpty { .. }) => detected += 1,
                Err(error) => panic!("seed {seed}, damage {way}: {error}"),
            }
        }
    }
    (detected, harmless)
}

#[test]
fn erased_page_is_detected_or_harmless() {
    let (detected, harmless) = damage(32, |device, page| device.cells[page * 256..][..256].fill(0xFF));
    assert!(detected > 10 && harmless > 10, "{detected}, {harmless}");
}

#[test]
fn flipped_bit_is_detected_or_harmless() {
    let (detected, harmless) = damage(32 * 256 / 29, |device, at| device.cells[at * 29] ^= 1 << (at % 8));
    assert!(detected > 100 && harmless > 100, "{detected}, {harmless}");
}

fn with_records(records: &[&[u8]]) -> Small {
    let mut device = Small::new(32, 1);
    let mut store = Flash::open(&mut device, OPTIONS).expect("it is blank");
    records.iter().for_each(|record| store.append(record).expect("there is space"));
    device
}

fn open(device: &mut Small, options: FlashOptions) -> Result<u32> {
    Flash::open(device, options).map(|store| store.incarnation())
}

#[test]
fn lost_mark_or_lost_page_behind_a_full_one_is_detected() {
    let mut device = with_records(&[b"first", b"second"]);
    device.cells[256 + 60..][..4].fill(0xFF);
    assert_eq!(open(&mut device, OPTIONS), Err(FlashError::Corrupt { page: 1 }));
    let mut device = with_records(&[&[1; 256 - 60 - 12], b"second"]);
    device.cells[512..768].fill(0xFF);
    assert_eq!(open(&mut device, OPTIONS), Err(FlashError::Corrupt { page: 1 }));
}

#[test]
fn old_entries_behind_the_last_page_are_no_damage() {
    let (mut device, mut rng) = (Small::new(32, 1), Rng::new(1));
    for boot in 0..1_000 {
        let mut store =
            Flash::open(&mut device, OPTIONS).unwrap_or_else(|error| panic!("boot {boot}: {error}"));
        for _ in 0..rng.below(40) {
            store.checkpoint(&[1; 8][rng.below(9) as usize..], None).expect("there is space");
        }
    }
}

#[test]
fn segment_has_golden_bytes() {
    let device = with_records(&[b"hello"]);
    let words: Vec<_> =
        device.cells[256..][..84].as_chunks().0.iter().map(|word| u32::from_le_bytes(*word)).collect();
    let header = [0x6674_7271, 2, 7, 0, 3, 0, 32, 1, 1, 1, 0, 0x7729_066D, 0, 0, u32::MAX];
    let entry = [0, 0x1000_0005, 0x6C6C_6568, 0xFFFF_FF6F, 0x5F7A_02E1, u32::MAX];
    assert_eq!(words, [&header[..], &entry].concat(), "{words:x?}");
}

#[test]
fn foreign_or_used_flash_is_refused() {
    let mut device = with_records(&[b"mine"]);
    assert_eq!(
        open(&mut device, FlashOptions { node: NodeId::new(4), ..OPTIONS }),
        Err(FlashError::WrongNode)
    );
    assert_eq!(
        open(&mut device, FlashOptions { cluster: ClusterId::new(8), ..OPTIONS }),
        Err(FlashError::WrongNode)
    );
    assert_eq!(open(&mut device, FlashOptions { pages: 31, ..OPTIONS }), Err(FlashError::RegionChanged));
    assert_eq!(
        open(&mut device, FlashOptions { record_bytes: 500, ..OPTIONS }),
        Ok(2),
        "a later firmware has longer records"
    );
    let mut used = Small::new(32, 1);
    used.cells[3 * 256 + 17..][..14].copy_from_slice(b"an old program");
    assert_eq!(open(&mut used, OPTIONS), Err(FlashError::NotEmpty { page: 3 }));
}

#[test]
fn invalid_region_is_refused() {
    let (mut device, pages) = (Small::new(32, 1), OPTIONS.min_pages::<Small>());
    assert_eq!(
        open(&mut device, FlashOptions { pages: pages - 1, ..OPTIONS }),
        Err(FlashError::TooSmall { pages })
    );
    assert_eq!(open(&mut device, FlashOptions { pages: 33, ..OPTIONS }), Err(FlashError::InvalidRegion));
    assert_eq!(
        open(&mut device, FlashOptions { start_bytes: 100, ..OPTIONS }),
        Err(FlashError::InvalidRegion)
    );
    assert!(matches!(
        open(&mut device, FlashOptions { record_bytes: u32::MAX, ..OPTIONS }),
        Err(FlashError::TooLong { .. })
    ));
}

#[test]
fn write_beyond_the_limits_is_refused_and_loses_nothing() {
    let mut device = with_records(&[&[1; 400], &[2; 400]]);
    let (mut store, id) = (Flash::open(&mut device, OPTIONS).expect("it opens"), snapshot(9, 300));
    assert!(store.needs_checkpoint());
    for (write, error) in [
        (Write::Append(vec![3]), FlashError::Full),
        (Write::Checkpoint(vec![3; 401], None), FlashError::TooLong { limit_bytes: 400 }),
        (Write::Checkpoint(vec![3], Some(id)), FlashError::MissingSnapshot),
        (Write::Snapshot(snapshot(9, 301)), FlashError::TooLong { limit_bytes: 300 }),
        (Write::Chunk(id, 64), FlashError::OutOfOrder { next_offset: 0 }),
    ] {
        assert_eq!(perform(&mut store, &write), Err(error));
    }
    assert_eq!(
        Model { log: vec![vec![1; 400], vec![2; 400]], ..Model::default() }.is_in(&mut store),
        Ok(true)
    );
    assert_eq!(perform(&mut store, &Write::Checkpoint(vec![3; 400], None)), Ok(()));
    assert!(!store.needs_checkpoint());
}

#[test]
fn boots_and_writes_wear_the_pages_evenly() {
    let (mut device, mut board) = (Small::new(32, 1), Board::new(1));
    (0..200).for_each(|boot| board.boot(&mut device, OPTIONS, boot % 3 * 10).expect("the power stays"));
    let (least, most) =
        (device.erases.iter().min().expect("pages"), device.erases.iter().max().expect("pages"));
    assert!(*least > 10 && most - least <= 1, "{:?}", device.erases);
}

#[test]
fn worn_byte_loses_nothing_and_hides_no_damage() {
    let options = FlashOptions { pages: 4, ..OPTIONS };
    let offsets = (0..2).flat_map(|page| [0, 44, 48, 52, 56, 60, 64, 76, 4_095].map(|at| page * 4_096 + at));
    for (at, wear) in offsets.flat_map(|at| Wear::ALL.map(|wear| (at, wear))) {
        let mut device = Nor::<4, 4096>::new(4, at as u64);
        device.wear.push((at, wear));
        let _ = device.erase(0, 4 * 4_096);

        for boot in 0..8 {
            let mut store = Flash::open(&mut device, options).expect("three pages are good");
            assert_eq!(store.read_log(&mut [0; 872]).map(Iterator::count), Ok(boot), "{wear:?} at {at}");
            store.append(b"vote").expect("three pages are good");

            for page in 0..4 {
                let mut damaged = device.clone();
                damaged.cells[page * 4_096] ^= 1;
                let Ok(mut store) = Flash::open(&mut damaged, options) else { continue };
                let records = store.read_log(&mut [0; 872]).map(Iterator::count);
                assert_eq!(records, Ok(boot + 1), "{wear:?} at {at}, damage in page {page}");
            }
        }
        assert!(device.erases.iter().all(|&erases| erases <= 8), "{:?}", device.erases);
    }
}

#[test]
fn segment_in_a_page_that_does_not_erase_is_ignored() {
    let options = FlashOptions { pages: 3, ..OPTIONS };
    let mut device = Nor::<4, 4096>::new(3, 1);
    let mut board = Board::new(1);
    assert_eq!(board.boot(&mut device, options, 3), Ok(()));
    device.wear.push((0, Wear::EraseError));
    assert_eq!(board.boot(&mut device, options, 0), Ok(()));

    // A boot has read the torn confirmation in page 2 as set, and has erased page 1. Now it reads as blank.
    device.cells[4_096..][..4_096].fill(0xFF);
    device.cells[2 * 4_096 + 52..][..4].fill(0xFF);
    assert_eq!(board.boot(&mut device, options, 0), Ok(()));
}

#[test]
fn worn_out_region_is_reported_and_stops_all_writes() {
    for wear in Wear::ALL {
        let mut device = Small::new(32, 1);
        device.wear.extend((2..32).map(|page| (page * 256 + 100, wear)));
        let mut store = Flash::open(&mut device, OPTIONS).expect("it is blank");
        let worn = (0..10).find_map(|_| store.append(&[2; 50]).err());
        assert_eq!((worn, store.append(&[3])), (Some(FlashError::Worn), Err(FlashError::Poisoned)));
        assert!(device.erases.iter().all(|&erases| erases <= 2), "{:?}", device.erases);

        let mut device = with_records(&[]);
        device.wear.extend((0..32).map(|page| (page * 256, wear)));
        assert_eq!(open(&mut device, OPTIONS), Err(FlashError::Worn));
        assert_eq!(device.erases[1], 1, "the current segment stays");
    }
}

/// A driver whose calls are not ready at once.
struct Slow(Small);

impl ErrorType for Slow {
    type Error = NorError;
}

impl asynchronous::ReadNorFlash for Slow {
    const READ_SIZE: usize = 1;

    async fn read(&mut self, offset: u32, bytes: &mut [u8]) -> std::result::Result<(), NorError> {
        yield_now().await;
        self.0.read(offset, bytes)
    }

    fn capacity(&self) -> usize {
        self.0.capacity()
    }
}

impl asynchronous::NorFlash for Slow {
    const WRITE_SIZE: usize = 4;
    const ERASE_SIZE: usize = 256;

    async fn erase(&mut self, from: u32, to: u32) -> std::result::Result<(), NorError> {
        yield_now().await;
        self.0.erase(from, to)
    }

    async fn write(&mut self, offset: u32, bytes: &[u8]) -> std::result::Result<(), NorError> {
        yield_now().await;
        self.0.write(offset, bytes)
    }
}

#[test]
fn async_driver_keeps_the_store() {
    let (mut device, mut board) = (BlockOn(Slow(Small::new(32, 1))), Board::new(1));
    (0..5).for_each(|_| assert_eq!(board.boot(&mut device, OPTIONS, 50), Ok(())));
}

/// Boots a node of two-phase commit, which writes to both of its logs. Returns the number of restored yes
/// votes.
fn boot<const LOGS: usize>(
    devices: &mut [Small; LOGS],
    seed: u64,
) -> std::result::Result<usize, Error<NorError>> {
    let (now, nodes, mut buffer) = (Instant::default(), [OPTIONS.node, NodeId::new(4)], [0; 2_000]);
    let mut memory = Unrestored::<two_phase::TwoPhase<u32, Fixed<2, 2>>>::new(
        &two_phase::Config::new(nodes[0], &nodes),
        now,
    );
    let stores = devices.each_mut().map(|device| Flash::open(device, OPTIONS).expect("it opens"));
    let mut node = StoredMachine::restore(&mut memory, stores, &mut buffer, seed)?;
    let restored = node.machine.participant().in_doubt().count();

    let begin = coordinator::Request::Begin(Transaction::of([(nodes[1], 1)]).expect("it is valid"));
    node.machine.request(now, ByRole::Coordinator(begin)).expect("it has capacity");
    let tx = TxId { coordinator: nodes[1], number: 1 };
    let (timestamp, participants) = (TxTimestamp::new(1), Participants::of(&nodes));
    let (ended_below, is_one_phase, write_set) = (1, false, Batch::from_slice(&[2]));
    let message = Message::Prepare { tx, ended_below, is_one_phase, timestamp, participants, write_set };
    node.machine.handle(now, Input::Message { from: nodes[1], message });
    while node.poll(now, |_| ())? {
        // It is accepted once, after the event that asks for it.
        let _ = node.machine.request(now, ByRole::Participant(participant::Request::VotePrepared(tx)));
    }
    Ok(restored)
}

#[test]
fn checkpoint_of_one_log_keeps_the_other() {
    let mut devices = [1, 2].map(|seed| Small::new(32, seed));
    assert_eq!(boot(&mut devices, 0), Ok(0));
    (1..20).for_each(|seed| assert_eq!(boot(&mut devices, seed), Ok(1), "boot {seed}"));
}

#[test]
fn machine_with_more_logs_than_stores_is_stopped() {
    assert!(matches!(boot(&mut [Small::new(32, 1)], 0), Err(Error::InvalidConfig(_))));
}
