//! After a power cut at any write or erase, the store contains what it acknowledged, and nothing else.

mod support;

use embedded_storage::nor_flash::NorFlash;
use quickcheck::{QuickCheck, TestResult};
use quorate::{ClusterId, NodeId, Rng, SnapshotId};
use quorate_radio::{Flash, FlashError, FlashOptions, Store};
use support::model::{Model, perform, records, snapshots};
use support::nor::{Nor, NorError};
use support::record_machine::StoreWrite;

const OPTIONS: FlashOptions = FlashOptions {
    cluster: ClusterId::new(7),
    node: NodeId::new(3),
    start_bytes: 256,
    pages: 32,
    record_bytes: 400,
    snapshot_bytes: 300,
};

/// The acknowledged operations of a board, and its last request.
#[derive(Clone, Debug, Default)]
struct CrashOracle {
    model: Model,
    in_flight: Option<StoreWrite>,
    incarnation: u32,
    /// Incarnations since the start of the incoming snapshot.
    incarnations: u32,
}

impl CrashOracle {
    /// Opens the store, checks its content, and performs up to `deeds` operations until the power is cut.
    fn run_incarnation<F: NorFlash<Error = NorError>>(
        &mut self,
        device: F,
        options: FlashOptions,
        rng: &mut Rng,
        write_count: usize,
    ) -> Result<(), FlashError<NorError>> {
        let mut flash = Flash::open(device, options)?;
        assert!(flash.incarnation() > self.incarnation, "incarnations must increase");
        self.incarnation = flash.incarnation();
        self.incarnations += 1;
        self.check(&mut flash);
        for _ in 0..write_count {
            let write = self.model.next_write(rng, flash.needs_checkpoint());
            self.in_flight = Some(write.clone());
            perform(&mut flash, &write)?;
            // A first chunk that is interrupted may leave the earlier snapshot, with the pages that it has used.
            if matches!(write, StoreWrite::SnapshotChunk { offset: 0, .. }) {
                self.incarnations = 0;
            }
            self.model = self.model.after(&write);
            self.in_flight = None;
        }
        self.check(&mut flash);
        Ok(())
    }

    /// Checks that the store contains all acknowledged operations, and at most the interrupted one besides.
    fn check<S: Store<Error = FlashError<NorError>>>(&mut self, flash: &mut S) {
        let log = records(flash).expect("nothing is damaged");
        let found = snapshots(flash).expect("nothing is damaged");
        let requested = self.in_flight.take();
        let mut possible = possible_states(&self.model, requested.as_ref());
        if self.incarnations > 2 {
            // Each incarnation takes a page. A snapshot that no longer fits its pages starts over.
            possible.extend(possible.clone().into_iter().map(|model| Model { incoming: None, ..model }));
        }
        let Some(held) = possible.iter().find(|model| model.allows(&log, &found)) else {
            let short =
                |log: &[Vec<u8>]| log.iter().map(|it| (it.first().copied(), it.len())).collect::<Vec<_>>();
            let Model { log: before, current, incoming, local, started } = &self.model;
            panic!(
                "log {:?} keep {current:?} incoming {incoming:?} made {local:?} begun {started:?}\nasked {requested:?}\nholds {:?} {found:?}",
                short(before),
                short(&log)
            );
        };
        self.model = held.clone();
        // An unacknowledged snapshot may be complete, as long as there was no checkpoint.
        match requested {
            Some(StoreWrite::SnapshotChunk { of, offset, len }) => {
                self.model.started.push((of, offset + len as u64))
            }
            Some(StoreWrite::LocalSnapshot(of)) => self.model.started.push((of, of.size_bytes)),
            Some(StoreWrite::Append(_) | StoreWrite::Checkpoint { .. }) | None => {}
        }
        // From here on, the model uses the snapshots that the store has found.
        let incoming = self.model.incoming.and_then(|(of, _)| found.iter().find(|(at, _)| *at == of));
        self.model.incoming = incoming.copied();
    }
}

/// Possible contents after a power cut during an operation. A new snapshot may already have replaced an older
/// one.
fn possible_states(before: &Model, in_flight: Option<&StoreWrite>) -> Vec<Model> {
    let mut possible = vec![before.clone()];
    let Some(write) = in_flight else { return possible };
    let after = before.after(write);
    match write {
        StoreWrite::SnapshotChunk { offset: 0, .. } => {
            possible.push(Model { incoming: None, started: after.started.clone(), ..before.clone() });
        }
        StoreWrite::LocalSnapshot(_) => {
            possible.push(Model { local: None, started: after.started.clone(), ..before.clone() })
        }
        StoreWrite::Append(_) | StoreWrite::Checkpoint { .. } | StoreWrite::SnapshotChunk { .. } => {}
    }
    possible.insert(0, after);
    possible
}

/// Performs `deeds` operations with a power cut at flash operation `cut`, and then some incarnations with
/// random cuts.
fn run_with_power_cut<const WORD: usize, const PAGE: usize, const READ: usize>(
    options: FlashOptions,
    seed: u64,
    deeds: usize,
    cut: u64,
) -> bool {
    let mut device = Nor::<WORD, PAGE, READ>::new(options.pages as usize + 1, seed ^ cut);
    let (mut rng, mut witness) = (Rng::new(seed), CrashOracle::default());
    device.power_cut_at = Some(cut);
    let ended = witness.run_incarnation(&mut device, options, &mut rng, deeds);
    if ended.is_ok() {
        return false;
    }
    assert_eq!(ended, Err(FlashError::Device(NorError::PowerOff)));
    let mut rng = Rng::new(seed ^ cut);
    for _ in 0..3 {
        device.power_cut_at = Some(device.operations + rng.next() % 60);
        match witness.run_incarnation(&mut device, options, &mut rng, 4) {
            Ok(()) | Err(FlashError::Device(NorError::PowerOff)) => {}
            Err(error) => panic!("{error}"),
        }
        device.power_on();
    }
    for _ in 0..3 {
        witness.run_incarnation(&mut device, options, &mut rng, 5).expect("power stays");
    }
    true
}

/// Tests one cut in this many. With `EVERY_CUT` in the environment it tests all, which takes minutes.
fn stride(stride: usize) -> usize {
    if std::env::var_os("EVERY_CUT").is_some() { 1 } else { stride }
}

#[test]
fn acknowledged_writes_survive_power_cut_at_any_operation() {
    let mut cuts = 0;
    for seed in 1..=2 {
        cuts += (seed..)
            .step_by(stride(37))
            .take_while(|cut| run_with_power_cut::<4, 256, 1>(OPTIONS, seed, 120, *cut))
            .count();
    }
    println!("{cuts} cuts");
    assert!(cuts > 200, "{cuts} cuts only");
}

#[test]
fn power_cuts_are_survived_with_other_word_and_page_sizes() {
    let wide = FlashOptions { start_bytes: 2048, pages: 24, ..OPTIONS };
    let cuts = (0..)
        .step_by(stride(2))
        .take_while(|cut| run_with_power_cut::<32, 2048, 4>(wide, 3, 60, *cut))
        .count();
    let bytes = FlashOptions { start_bytes: 4096, pages: 24, ..OPTIONS };
    let more = (0..)
        .step_by(stride(197))
        .take_while(|cut| run_with_power_cut::<1, 4096, 1>(bytes, 4, 60, *cut))
        .count();
    let eights = FlashOptions { start_bytes: 512, pages: 32, ..OPTIONS };
    let most = (0..)
        .step_by(stride(37))
        .take_while(|cut| run_with_power_cut::<8, 512, 8>(eights, 5, 60, *cut))
        .count();
    println!("{cuts} cuts of words of 32 bytes, {more} of single bytes, {most} of words of 8");
    assert!(cuts.min(more).min(most) > 20, "{cuts}, {more} and {most} cuts only");
}

/// A store with a long history, and its expected content.
fn aged_store(seed: u64) -> (Nor<4, 256>, Model) {
    let mut device = Nor::new(33, seed);
    let (mut rng, mut witness) = (Rng::new(seed), CrashOracle::default());
    for deeds in [40, 30, 1, 20] {
        witness.run_incarnation(&mut device, OPTIONS, &mut rng, deeds).expect("power stays");
    }
    (device, witness.model)
}

/// Opens a damaged store. It must return a typed error or its full content; an incoming snapshot may be
/// shorter.
fn open_damaged(mut device: Nor<4, 256>, model: &Model, what: &str) -> bool {
    let mut flash = match Flash::open(&mut device, OPTIONS) {
        Ok(flash) => flash,
        Err(FlashError::Corrupt { .. } | FlashError::NotEmpty { .. }) => return false,
        Err(error) => panic!("{what}: {error}"),
    };
    let (Some(log), Some(found)) = (records(&mut flash), snapshots(&mut flash)) else { return false };
    assert_eq!(log, model.log, "{what}");
    let is_there = |of: &SnapshotId| found.contains(&(*of, of.size_bytes));
    assert!(model.current.iter().all(is_there), "{what}: a snapshot is missing without an error");
    let known = |(of, _): &(SnapshotId, u64)| {
        model.current == Some(*of) || model.started.iter().any(|(begun, _)| begun == of)
    };
    assert!(found.iter().all(known), "{what}: invented {found:?}, {model:?}");
    true
}

#[test]
fn erased_page_is_detected_or_harmless() {
    let (mut errors, mut harmless) = (0, 0);
    for seed in 1..=12 {
        let (device, model) = aged_store(seed);
        for page in 1..33_usize {
            let mut damaged = device.clone();
            damaged.erase(page as u32 * 256, page as u32 * 256 + 256).expect("it is a page");
            let sound = open_damaged(damaged, &model, &format!("seed {seed} page {page}"));
            *(if sound { &mut harmless } else { &mut errors }) += 1;
        }
    }
    println!("{errors} errors, {harmless} harmless");
    assert!(errors > 20 && harmless > 20);
}

#[test]
fn flipped_bit_is_detected_or_harmless() {
    let (mut errors, mut harmless) = (0, 0);
    for seed in 1..=4 {
        let (device, model) = aged_store(seed);
        for bit in (seed as usize..device.bits()).step_by(13 * stride(13)) {
            let mut damaged = device.clone();
            damaged.flip(bit);
            let sound = open_damaged(damaged, &model, &format!("seed {seed} bit {bit}"));
            *(if sound { &mut harmless } else { &mut errors }) += 1;
        }
    }
    println!("{errors} errors, {harmless} harmless");
    assert!(errors > 100 && harmless > 100);
}

#[test]
fn random_writes_survive_random_power_cuts() {
    fn holds(seed: u64, writes: u8, cut: u64) -> TestResult {
        // A write takes some tens of operations. A run that ends before its cut does not count.
        let writes = 1 + u64::from(writes % 128);
        let is_cut = run_with_power_cut::<4, 256, 1>(OPTIONS, seed, writes as usize, cut % (30 * writes));
        if is_cut { TestResult::passed() } else { TestResult::discard() }
    }
    QuickCheck::new().tests(100).min_tests_passed(100).quickcheck(holds as fn(u64, u8, u64) -> TestResult);
}

#[test]
fn overwritten_bytes_are_detected_or_harmless() {
    fn holds(seed: u64, damage: Vec<(u16, Vec<u8>)>) -> TestResult {
        let (mut device, model) = aged_store(seed % 4);
        for (at, bytes) in damage {
            let at = usize::from(at) % (device.bits() / 8 - bytes.len());
            device.overwrite(at, &bytes);
        }
        open_damaged(device, &model, "overwritten");
        TestResult::passed()
    }
    // Damages the header and the commit mark of an entry that others follow.
    let found = [&[0, 0, 0, 0, 11, 27, 23, 111][..], &[0; 33]].concat();
    assert!(!holds(251_759, vec![(53_314, found)]).is_failure());
    // Damages the mark of a page that another follows, so that it looks interrupted.
    assert!(!holds(0, vec![(49_544, [&[0; 57][..], &[31, 11, 79, 23, 0, 0]].concat())]).is_failure());
    QuickCheck::new().tests(100).quickcheck(holds as fn(u64, Vec<(u16, Vec<u8>)>) -> TestResult);
}
