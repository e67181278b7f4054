//! Command indexes, dispositions and locks of a sequencer.

use core::time::Duration;

use bytes::Bytes;

use super::*;
use crate::WallTime;
use crate::exactly_once::{CommandId, CommandName, KeyLimits};
use crate::lock_service::lease_holder::Action;
use crate::lock_service::{Reply, Token, Ttl};

#[test]
fn command_and_head_have_their_golden_bytes() {
    let mut sequencer = Sequencer::default();
    let mut bytes = Vec::new();
    let command = Encoded { version: 2, bytes: Bytes::from_static(b"abc"), id: None, fence: None };
    let operation = batch_of(&[command]);
    encode(&operation, &mut bytes).expect("a vector is never full");
    assert_eq!(bytes, b"\x01\x02\x01\x06\x03abc\x00\x00\x00");

    let wall_time = WallTime::from_unix(Duration::from_micros(9));
    let entry =
        EntryMeta { index: CommandIndex::new(300), time: Timestamp::from_micros(5), wall_time, version: 3 };
    Application::tick(&mut sequencer, entry);
    Application::apply(&mut sequencer, entry, &operation);
    bytes.clear();
    sequencer.write_snapshot(&mut bytes).expect("a vector is never full");
    assert_eq!(
        bytes,
        [0xac, 0x02, 5, 9, 3, 0xac, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0]
    );
}

/// Applies a call of a client for the lock "a", as the entry with this index and time.
fn call(sequencer: &mut Sequencer, at: u64, holder: u64, action: Action, token: Option<Token>) -> Reply {
    let name = LockName::new("a").expect("it is short");
    let max_holders = core::num::NonZeroU32::MIN;
    let call = LockCall {
        holder,
        action,
        name,
        max_holders,
        cluster: None,
        token,
        timeout: None,
        is_of_client: true,
    };
    let operation = Operation::Lock(Box::new(call));

    let entry = EntryMeta::new(CommandIndex::new(at), Timestamp::from_micros(at));
    Application::tick(sequencer, entry);
    let super::Reply::Lock(reply) = Application::apply(sequencer, entry, &operation) else {
        panic!("it is a lock call")
    };
    reply
}

fn open(sequencer: &mut Sequencer, at: u64, holder: u64) -> Option<SessionId> {
    let ttl = Ttl::new(Duration::from_secs(10)).expect("it is valid");
    match call(sequencer, at, holder, Action::Open(holder, ttl), None) {
        Reply::Opened { session } => Some(session),
        _ => None,
    }
}

#[test]
fn session_without_its_grant_is_not_renewed() {
    let mut sequencer = Sequencer::default();
    let session = open(&mut sequencer, 1, 9).expect("there is capacity");
    let token = Some(Token::new(3));
    assert_eq!(call(&mut sequencer, 2, 9, Action::Renew(session), token), Reply::SessionExpired);

    call(&mut sequencer, 3, 9, Action::Acquire(session), None);
    assert_eq!(call(&mut sequencer, 4, 9, Action::Renew(session), token), Reply::Renewed);
}

/// A batch in which each command takes one index.
fn batch_of(commands: &[Encoded]) -> Operation {
    pack(Packing::Singles, commands, KeyLimits::default())
}

/// Packs each command as a run of one.
fn pack(packing: Packing, commands: &[Encoded], limits: KeyLimits) -> Operation {
    Commands::pack(packing, &Vec::from_iter(commands.iter().cloned().map(Run::from)), usize::MAX, limits)
}

fn plain(bytes: impl Into<Bytes>) -> Encoded {
    Encoded { version: 1, bytes: bytes.into(), id: None, fence: None }
}

fn keyed(key: &str, bytes: &'static str) -> Encoded {
    let id = CommandId { since: CommandIndex::default(), name: CommandName::Key(key.into()) };
    Encoded { id: Some(Box::new(id)), ..plain(bytes) }
}

/// A command under a grant of the lock "a".
fn fenced(holder: u64, token: u64) -> Encoded {
    let name = LockName::new("a").expect("it is short");
    let fence = Fence { cluster: crate::ClusterId::new(1), holder, name, token: Token::new(token) };
    Encoded { fence: Some(Box::new(fence)), ..plain("") }
}

/// Applies a batch as the entry with this index and time.
fn submit(sequencer: &mut Sequencer, at: u64, batch: &Operation) -> Vec<Disposition> {
    judge(sequencer, at, batch).into_iter().map(|verdict| verdict.disposition).collect()
}

fn judge(sequencer: &mut Sequencer, at: u64, batch: &Operation) -> Vec<Verdict> {
    let entry = EntryMeta::new(CommandIndex::new(at), Timestamp::from_micros(at));
    Application::tick(sequencer, entry);
    Application::apply(sequencer, entry, batch).into_verdicts()
}

const fn accepted(index: u64) -> Disposition {
    Disposition::Accepted(CommandIndex::new(index))
}

#[test]
fn fenced_command_needs_its_holder_and_its_token() {
    let mut sequencer = Sequencer::default();
    let session = open(&mut sequencer, 1, 9).expect("there is capacity");
    call(&mut sequencer, 2, 9, Action::Acquire(session), None);

    let dispositions = submit(&mut sequencer, 3, &batch_of(&[fenced(8, 2), fenced(9, 2), fenced(9, 1)]));
    assert_eq!(dispositions, [Disposition::LockLost, accepted(3), Disposition::LockLost]);

    call(&mut sequencer, 4, 9, Action::Close(session), None);
    assert_eq!(submit(&mut sequencer, 5, &batch_of(&[fenced(9, 2)])), [Disposition::LockLost]);
}

#[test]
fn duplicate_within_a_batch_leaves_the_others_alone() {
    let mut sequencer = Sequencer::default();
    let batch = batch_of(&[plain("a"), keyed("k", "b"), keyed("k", "b"), keyed("k", "c"), plain("d")]);
    assert_eq!(
        submit(&mut sequencer, 1, &batch),
        [
            accepted(1),
            accepted(2),
            Disposition::Repeated(CommandIndex::new(2)),
            Disposition::Conflict,
            accepted(3)
        ]
    );

    let Some(Delivery::Entry(entry)) = sequencer.next_notification() else { panic!("it is delivered") };
    let steps = entry.steps().filter_map(|step| Some((step.meta.index.get(), step.command?.bytes[0])));
    assert_eq!(Vec::from_iter(steps), [(1, b'a'), (2, b'b'), (3, b'd')]);
}

/// The indexes of the tick and of the whole step, for each step of the last entry.
fn indexes_of_steps(sequencer: &mut Sequencer) -> Vec<(u64, u64)> {
    let Some(Delivery::Entry(entry)) = sequencer.next_notification() else { panic!("it is delivered") };
    entry.steps().map(|step| (step.tick_index.get(), step.meta.index.get())).collect()
}

#[test]
fn tick_has_its_own_index_only_in_the_later_kind_of_batch() {
    let mut sequencer = Sequencer::default();
    let later_kind = |commands: &[Encoded]| pack(Packing::Runs, commands, KeyLimits::default());

    let batch = later_kind(&[keyed("k", "a"), keyed("k", "a"), plain("b")]);
    let repeated = Disposition::Repeated(CommandIndex::new(2));
    assert_eq!(submit(&mut sequencer, 1, &batch), [accepted(2), repeated, accepted(4)]);
    assert_eq!(indexes_of_steps(&mut sequencer), [(1, 2), (3, 4)]);

    // Without a command that takes effect, the entry is just a tick.
    assert_eq!(submit(&mut sequencer, 2, &later_kind(&[keyed("k", "a")])), [repeated]);
    assert_eq!(indexes_of_steps(&mut sequencer), [(5, 5)]);

    assert_eq!(submit(&mut sequencer, 3, &batch_of(&[plain("c"), plain("d")])), [accepted(6), accepted(7)]);
    assert_eq!(indexes_of_steps(&mut sequencer), [(6, 6), (7, 7)]);

    let mut bytes = Vec::new();
    encode(&later_kind(&[plain("abc")]), &mut bytes).expect("a vector is never full");
    assert_eq!(bytes, b"\x06\x01\x01\x07\x04\x03abc\x00\x00\x00");
}

/// The commands of a client with these sequence numbers, which are also their bytes.
fn numbered(sequences: core::ops::Range<u8>, acknowledged: u64) -> Run {
    let mut run = Run::from(plain(alloc::vec![sequences.start]));
    for sequence in sequences.clone().skip(1) {
        assert!(run.try_push(&plain(alloc::vec![sequence])));
    }
    let name = CommandName::Numbered { client: 9, sequence: sequences.start.into(), acknowledged };
    run.id = Some(Box::new(CommandId { since: CommandIndex::default(), name }));
    run
}

#[test]
fn retry_of_a_run_executes_only_its_new_commands() {
    let mut sequencer = Sequencer::default();
    let mut send = |at, run| {
        let verdicts =
            judge(&mut sequencer, at, &Commands::pack(Packing::Runs, [&run], 99, KeyLimits::default()));
        Vec::from_iter(verdicts.into_iter().map(|verdict| (verdict.count, verdict.disposition)))
    };
    let repeated = |index| (1, Disposition::Repeated(CommandIndex::new(index)));

    assert_eq!(send(1, numbered(3..5, 0)), [(2, accepted(2))]);
    assert_eq!(send(2, numbered(1..8, 0)), [(2, accepted(6)), repeated(2), repeated(4), (3, accepted(10))]);
    // The acknowledgement ends within a run.
    assert_eq!(send(3, numbered(8..9, 5)), [(1, accepted(16))]);
    assert_eq!(send(4, numbered(5..8, 0)), [(1, Disposition::Unknown), repeated(12), repeated(14)]);
}

/// Whatever the level, the batches and the snapshots, each command of a client is executed once.
#[test]
fn overlapping_runs_execute_each_command_once() {
    for seed in 0..200 {
        let mut rng = crate::Rng::new(seed);
        let mut sequencer = Sequencer::default();
        let mut executed = alloc::collections::BTreeMap::new();
        for at in 1..40 {
            let first = 1 + rng.below(60) as u8;
            let run = numbered(first..first + 1 + rng.below(9) as u8, u64::from(first) / 4);
            let packing = if at < seed % 20 { Packing::Singles } else { Packing::Runs };
            let batch = Commands::pack(packing, [&run], 1 + rng.below(9) as usize, KeyLimits::default());

            let verdicts = judge(&mut sequencer, at, &batch);
            let Some(Delivery::Entry(entry)) = sequencer.next_notification() else {
                panic!("it is delivered")
            };
            for (index, command) in entry.steps().filter_map(|step| Some((step.meta.index, step.command?))) {
                assert_eq!(executed.insert(command.bytes[0], index), None, "seed {seed}");
            }

            let offsets = verdicts.iter().flat_map(|it| (0..it.count).map(|offset| (it.disposition, offset)));
            assert_eq!(offsets.clone().count(), batch.commands().map_or(0, Commands::count));
            for (sequence, (disposition, offset)) in (first..).zip(offsets) {
                match disposition {
                    Disposition::Accepted(first) | Disposition::Repeated(first) => {
                        assert_eq!(
                            executed.get(&sequence),
                            Some(&index_in_run(first, offset)),
                            "seed {seed}"
                        );
                    }
                    other => assert_eq!((other, sequence <= 15), (Disposition::Unknown, true), "seed {seed}"),
                }
            }

            if rng.below(4) == 0 {
                let mut snapshot = Vec::new();
                sequencer.write_snapshot(&mut snapshot).expect("a vector is never full");
                sequencer = Sequencer::restore(&snapshot).expect("it is whole");
                while sequencer.next_notification().is_some() {}
            }
        }
    }
}

#[test]
fn run_and_verdicts_have_their_golden_bytes() {
    let mut bytes = Vec::new();
    let run = numbered(4..6, 3);
    let batch = Commands::pack(Packing::Runs, [&run], 99, KeyLimits::default());
    let reply = super::Reply::Runs(judge(&mut Sequencer::default(), 1, &batch));
    encode(&(run, batch, reply), &mut bytes).expect("a vector is never full");

    let run = [4, 1, 4, 1, 5, 1, 0, 0, 9, 4, 3, 0];
    assert_eq!(bytes, [&[1][..], &run, &[6, 1, 2, 12], &run, &[0], &[8, 1, 2, 0, 2]].concat());
}

#[test]
fn run_without_a_command_or_with_too_many_is_malformed() {
    let is_valid = |packed: &[u8]| {
        let mut bytes = Vec::new();
        encode(&(1_u8, packed, None::<()>, None::<()>), &mut bytes).expect("a vector is never full");
        decode::<Run>(&mut &*bytes).is_ok()
    };
    assert_eq!([&[][..], &[2, 7], &[0; 1025], &[0; 1024]].map(is_valid), [false, false, false, true]);
}

#[test]
fn full_table_refuses_only_new_keys() {
    let mut sequencer = Sequencer::default();
    let limits = KeyLimits { retention: Duration::from_micros(100), table_bytes: KeyLimits::KEY_BYTES };
    let commands = [keyed("k", "a"), keyed("l", "b"), keyed("k", "a"), plain("c")];
    let batch = |commands: &[Encoded]| pack(Packing::Singles, commands, limits);
    assert_eq!(
        submit(&mut sequencer, 1, &batch(&commands)),
        [accepted(1), Disposition::KeysFull, Disposition::Repeated(CommandIndex::new(1)), accepted(2)]
    );

    assert_eq!(submit(&mut sequencer, 100, &batch(&commands[1..2])), [Disposition::KeysFull]);
    assert_eq!(submit(&mut sequencer, 101, &batch(&commands[1..2])), [accepted(101)]);
}

#[test]
fn indexes_rise_across_locks_snapshots_and_restores() {
    let mut sequencer = Sequencer::default();
    let pair = batch_of(&[plain("a"), plain("b")]);
    assert_eq!(submit(&mut sequencer, 1, &pair), [accepted(1), accepted(2)]);
    let session = open(&mut sequencer, 2, 9).expect("there is capacity");
    call(&mut sequencer, 3, 9, Action::Acquire(session), None);

    let mut snapshot = Vec::new();
    sequencer.write_snapshot(&mut snapshot).expect("a vector is never full");
    let mut sequencer = Sequencer::restore(&snapshot).expect("it is whole");
    assert_eq!(submit(&mut sequencer, 4, &batch_of(&[fenced(9, 4)])), [accepted(5)]);

    let restored = 1 << 50;
    assert_eq!(submit(&mut sequencer, restored, &pair), [accepted(restored), accepted(restored + 1)]);
}

#[test]
fn batch_ends_at_its_limits_and_at_another_version() {
    let count = |queue: &[Encoded]| batch_of(queue).commands().map_or(0, Commands::count);
    let large = plain(alloc::vec![0; Commands::MAX_BYTES]);

    assert_eq!(count(&[plain("a"), plain("b"), large.clone()]), 2);
    assert_eq!(count(&[large, plain("a")]), 1);
    assert_eq!(count(&[plain("a"), Encoded { version: 2, ..plain("b") }]), 1);
    assert_eq!(count(&alloc::vec![plain(""); 2000]), 1024);
}

#[test]
fn malformed_batch_ends_at_its_damage() {
    let claims_nine =
        decode(&mut &b"\x01\x01\x09\x06\x01a\x00\x00\x7fb\x00"[..]).expect("the envelope is valid");
    assert_eq!(submit(&mut Sequencer::default(), 1, &claims_nine), [accepted(1)]);
}

#[test]
fn client_leaves_half_of_the_sessions_to_the_others() {
    let mut sequencer = Sequencer::default();
    let opened = (1..).take_while(|holder| open(&mut sequencer, *holder, *holder).is_some()).count();
    assert_eq!(opened, 1536);
    assert!(open(&mut sequencer, 9999, 1 << 32).is_some());
}

#[test]
fn application_gets_a_lock_call_only_after_a_long_gap() {
    let mut sequencer = Sequencer::default();
    let is_delivered = [1, MAX_WITHHELD_ENTRIES, MAX_WITHHELD_ENTRIES + 1].map(|at| {
        open(&mut sequencer, at, at);
        sequencer.next_notification().is_some()
    });
    assert_eq!(is_delivered, [false, true, false]);
}

#[test]
fn comparisons_and_turns_have_their_golden_bytes() {
    let node = crate::NodeId::new(7);
    let operations = [
        Operation::Compare { spared: Some(node) },
        Operation::Turn(TurnRequest::Enter(node)),
        Operation::Turn(TurnRequest::Leave(node)),
        Operation::Turn(TurnRequest::Renew(node, 5)),
    ];
    let mut bytes = Vec::new();
    encode(&operations, &mut bytes).expect("a vector is never full");
    assert_eq!(bytes, [0, 1, 7, 3, 0, 7, 3, 1, 7, 3, 2, 7, 5]);
}

#[test]
fn first_of_two_contradicting_builds_is_recorded() {
    let builds = [Schema::of::<u8>("C"), Schema::of::<i8>("C")].map(|command| Build {
        release: 3,
        command,
        states: Vec::new(),
        accepted_changes: &[],
    });
    let mut sequencer = Sequencer::default();
    for build in &builds {
        let schemas = Schemas::default().with_build(build, 2).expect("it is new");
        Application::apply(&mut sequencer, EntryMeta::default(), &Operation::Schemas(Box::new(schemas)));
    }

    let Some(Delivery::Schemas(schemas)) = sequencer.next_notification() else {
        panic!("they are delivered")
    };
    assert_eq!(builds.map(|build| schemas.check(&build).is_ok()), [true, false]);
    assert_eq!(crate::codec::encode_checked(&schemas), Ok(b"\x01\x02\x01\x03\x06C: u8\n\x00".into()));
}

#[test]
fn build_that_ran_before_an_upgrade_may_lack_a_variant_of_the_new_state() {
    let build = |state: &str| Build {
        release: 2,
        command: Schema::of::<u8>("C"),
        states: [Schema::of::<u8>("S"), Schema::from_text(state.into())].map(Some).into(),
        accepted_changes: &[],
    };
    let wider = build("S: enum\nS.A: u8\nS.B: u8\nS.C: u8\n");
    let narrower = build("S: enum\nS.A: u8\nS.B: u8\n");
    let reordered = build("S: enum\nS.B: u8\nS.A: u8\nS.C: u8\n");
    let newcomer = build("S: enum\nS.A: u8\n");

    let mut schemas = Schemas::default();
    for (build, version) in [(&narrower, 1), (&reordered, 1), (&wider, 1), (&wider, 2)] {
        assert_eq!(schemas.check(build), Ok(()));
        schemas = schemas.with_build(build, version).unwrap_or(schemas);
    }
    let passes = [narrower, reordered, newcomer].map(|build| schemas.check(&build).is_ok());
    assert_eq!(passes, [true, false, false]);
}
