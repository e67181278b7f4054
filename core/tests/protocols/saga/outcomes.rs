//! A table that keeps only the outcomes of ended sagas.

use super::*;
use quorate::saga::{EXPIRIES_PER_ENTRY, OutcomeTotals};

const UNLIMITED: SagaCommand = Command::KeepOutcomes { max_bytes: u64::MAX, overrides: false };

impl Script {
    fn keeping_outcomes() -> Self {
        let mut script = Self::default();
        assert_eq!(script.apply(UNLIMITED), Reply::Accepted);
        script
    }

    /// Starts a saga of one step, and completes it.
    fn complete(&mut self, saga: &str) {
        assert_eq!(self.apply(start(saga, &["a"], None)), Reply::Started);
        let token = self.claimed("a", Operation::Action);
        self.apply(Command::Answer { saga: text(saga), token, answer: Answer::Done(text("out")) });
    }

    fn totals(&self) -> OutcomeTotals {
        self.table.outcome_totals().expect("it keeps outcomes")
    }

    fn limit(&mut self, max_bytes: u64) {
        self.apply(Command::KeepOutcomes { max_bytes, overrides: true });
    }
}

fn with_outcomes(count: usize) -> Script {
    let mut script = Script::keeping_outcomes();
    for number in 0..count {
        script.complete(&format!("trip:{:016x}", (number as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15)));
    }
    script
}

#[test]
fn ended_saga_leaves_its_steps_to_new_ones() {
    let mut script = with_outcomes(20);
    assert_eq!((script.table.step_count(), script.totals().count), (0, 20));

    for saga in ["s", "t"] {
        assert_eq!(script.apply(start(saga, &["a", "b", "c"], None)), Reply::Started);
    }
    assert_eq!(script.apply(start("u", &["a"], None)), Reply::Full);
}

#[test]
fn sagas_that_have_ended_before_become_outcomes() {
    let mut script = Script::default();
    (0..6).for_each(|number| script.complete(&number.to_string()));
    assert_eq!(script.apply(start("s", &["a"], None)), Reply::Full);

    script.apply(UNLIMITED);
    assert_eq!(script.apply(start("s", &["a"], None)), Reply::Started);
    assert_eq!((script.totals().count, script.table.deadline()), (6, Some(script.time.after(KEEP))));
}

#[test]
fn repeated_start_has_no_effect_while_the_outcome_is_kept() {
    let mut script = Script::keeping_outcomes();
    script.complete("s");
    script.wait(KEEP - Duration::from_micros(1));

    assert_eq!(script.apply(start("s", &["a"], None)), Reply::Started);
    let steps = [Step { queue: text("a"), payload: text("other") }].into();
    let other_payload = Command::Start { saga: text("s"), steps, pivot: None, timeout: None, keep: KEEP };
    for other in [start("s", &["b"], None), start("s", &["a"], Some(0)), other_payload] {
        assert_eq!(script.apply(other), Reply::Exists);
    }
    assert_eq!(script.status(), Some(SagaStatus::Done));

    script.wait(Duration::from_micros(1)).apply(start("s", &["b"], None));
    assert_eq!((script.status(), script.totals().bytes), (Some(SagaStatus::Running), 0));
}

#[test]
fn outcomes_at_their_limit_refuse_only_new_sagas() {
    let mut script = Script::of(&["b"], None);
    script.limit(1);
    script.complete("t");

    let before = snapshot(&script.table);
    assert_eq!(script.apply(start("u", &["a"], None)), Reply::Full);
    assert_eq!(script.apply(start("t", &["a"], None)), Reply::Started);
    assert_eq!(script.apply(start("s", &["b"], None)), Reply::Started);
    script.apply(UNLIMITED);
    assert_eq!(snapshot(&script.table), before, "a default overrides no limit");

    script.abort();
    assert_eq!((script.status(), script.totals().count), (Some(SagaStatus::Undone), 2));
    script.limit(script.totals().bytes + 1);
    assert_eq!(script.apply(start("u", &["a"], None)), Reply::Started);
}

#[test]
fn each_entry_removes_a_bounded_number_of_outcomes() {
    let mut script = with_outcomes(2 * EXPIRIES_PER_ENTRY);
    script.wait(Duration::from_secs(1)).complete("s");

    script.wait(KEEP);
    assert!(script.table.contains(&text("s")) && !script.table.is_taken(script.time, &text("s")));
    script.apply(start("s", &["b"], None));
    assert_eq!(script.totals().count, EXPIRIES_PER_ENTRY as u64);
    assert_eq!(script.status(), Some(SagaStatus::Running), "its time was over, though its turn was not");
    assert!(script.table.deadline().is_some_and(|deadline| deadline < script.time));

    script.claim("none");
    assert_eq!((script.totals().count, script.table.deadline()), (0, None));
}

#[test]
fn uncommitted_ends_return_to_doubt_with_their_payloads() {
    let mut script = Script::keeping_outcomes();
    script.table.begin_recovery();
    script.complete("committed");
    let committed = script.entry;
    // These have more steps than the table has capacity for.
    for saga in ["1", "2", "3", "4", "5", "6", "s"] {
        script.complete(saga);
    }

    script.recover(script.entry - committed);
    assert_eq!((script.table.list(Some(SagaStatus::InDoubt), None).count(), script.totals().count), (7, 1));
    assert_eq!(script.apply(start("new", &["a"], None)), Reply::Full);
    assert_eq!(script.resolve(Decision::Abort), Reply::Accepted);
    let task = script.claim("a").expect("it is compensated");
    assert_eq!((task.operation, task.payload), (Operation::Compensation, text("in")));
}

#[test]
#[should_panic = "`begin_recovery` precedes"]
fn recovery_without_the_payloads_trusts_no_uncommitted_end() {
    let mut script = Script::keeping_outcomes();
    script.complete("s");
    script.recover(1);
}

#[test]
fn owner_is_billed_for_as_long_as_its_outcome_is_kept() {
    let mut script = Script::keeping_outcomes();
    script.complete("s");
    script.table.assign_outcome(&text("s"), 300);
    script.table = Table::restore(&snapshot(&script.table)).expect("its own state");
    assert_eq!(*script.table.outcome_bytes_by_owner(), [(300, script.totals().bytes)].into());

    assert!(script.table.remove(EntryMeta::default(), &text("s")));
    assert!(script.table.outcome_bytes_by_owner().is_empty());
    assert_eq!((script.status(), script.table.deadline()), (None, None));
}

#[test]
fn frozen_copy_ignores_later_changes() {
    let mut script = with_outcomes(600);
    let expected = snapshot(&script.table);
    let frozen = script.table.freeze(1).expect("it keeps outcomes");
    script.wait(KEEP).complete("s");

    let mut bytes = Vec::new();
    frozen.write(&mut bytes).expect("a vector takes all");
    assert_eq!(bytes, expected);
}

#[test]
fn digest_covers_the_outcomes_without_reading_them() {
    let digested = |table: &Table| {
        let mut bytes = Vec::new();
        table.write_for_digest(&mut bytes).expect("a vector takes all");
        bytes
    };
    let mut script = with_outcomes(100);
    script.complete("s");
    let before = digested(&script.table);
    assert!(before.len() < 32);
    assert_eq!(digested(&Table::restore(&snapshot(&script.table)).expect("its own state")), before);

    script.table.assign_outcome(&text("s"), 1);
    assert_ne!(digested(&script.table), before);
    assert_eq!(digested(&Table::restore(STATE).expect("a state")), STATE);
}

#[test]
fn outcomes_take_no_more_memory_than_they_count() {
    let mut script = None;
    let memory = allocation_counter::measure(|| script = Some(with_outcomes(5000)));
    let script = script.expect("it has run");
    assert!(memory.bytes_current as u64 <= script.totals().bytes, "{memory:?}");

    let frozen = allocation_counter::measure(|| drop(script.table.freeze(1)));
    assert!(frozen.bytes_total < 5000, "{frozen:?}");
    let bytes = snapshot(&script.table);
    let check = allocation_counter::measure(|| assert!(Table::passes_dry_run(&bytes)));
    assert!(check.bytes_max < 5000, "{check:?}");
}

/// The outcome of the saga "s", whose only step is done.
const OUTCOME: &[u8] = &[
    1, b's', 0, 0, // name, decision, whether it has timed out
    0x80, 0x8E, 0xCE, 0x1C, 1, 3, // end of the time to keep it, last answer
    0xAB, 0x8A, 0xCD, 0x98, 0x0A, 0x86, 0x5B, 0xEF, 0, // hash of the steps and the pivot, owner
    1, 1, b'a', 2, 1, 3, b'o', b'u', b't', 0, // number of steps; queue, status, result, error
];

#[test]
fn bytes_of_outcomes_are_stable_and_damage_is_detected() {
    let command: SagaCommand = Command::KeepOutcomes { max_bytes: 300, overrides: true };
    assert_eq!(encoded(&command), [6, 0xAC, 2, 1]);

    let mut script = Script::default();
    script.apply(command);
    script.complete("s");
    // The version, the number of running sagas, the limit, and the number of outcomes.
    let state = [&[2, 0, 0xAC, 2, 1], OUTCOME].concat();
    assert_eq!(snapshot(&script.table), state);
    assert_eq!(script.totals().bytes, OUTCOME.len() as u64 + 128);
    assert_eq!(InlineTable::restore(&state).err(), Some(Malformed::Version(2)));

    let is_accepted = |bytes: &[u8]| [Table::restore(bytes).is_ok(), Table::passes_dry_run(bytes)];
    assert_eq!(is_accepted(&state), [true; 2]);
    let twice = [&[2, 0, 1, 2], OUTCOME, OUTCOME].concat();
    let also_running = [&[2], &STATE[1..], &[1, 1], OUTCOME].concat();
    let trailing = [&state[..], &[0]].concat();
    for damaged in (0..state.len()).map(|cut| &state[..cut]).chain([&*twice, &also_running, &trailing]) {
        assert_eq!(is_accepted(damaged), [false; 2], "{damaged:?}");
    }
}

#[test]
fn inline_table_keeps_no_outcomes() {
    let mut table = Box::new(InlineTable::default());
    assert_eq!(table.apply(EntryMeta::default(), &UNLIMITED), Reply::Full);
    assert_eq!(snapshot(&*table), [1, 0]);
}

/// All that queries show, without the payloads of ended sagas.
fn view(table: &SagaTable<Heap, Name, 9, 3>) -> Vec<QueryReply<Name, 3>> {
    use SagaStatus::{Compensating, Done, InDoubt, Running, Undone};
    let mut queries = Vec::from(["s", "t", "u"].map(|saga| Query::Saga { saga: text(saga) }));
    for status in [None, Some(Running), Some(Compensating), Some(Done), Some(Undone), Some(InDoubt)] {
        queries.extend([None, Some(text("s"))].map(|after| Query::Sagas { status, after }));
    }

    let mut replies = Vec::from_iter(queries.iter().map(|query| table.query(Timestamp::default(), query)));
    for reply in &mut replies {
        if let QueryReply::Saga(Some((summary, steps))) = reply
            && matches!(summary.status, Done | Undone)
        {
            steps.iter_mut().for_each(|state| state.step.payload = text(""));
        }
    }
    replies
}

quickcheck! {
    /// Below the limits, a client sees no difference but the payloads. That holds through a recovery too.
    fn outcome_answers_as_the_whole_saga(entries: Vec<Entry>, first: u8, committed: u8) -> bool {
        let mut tables = [(); 2].map(|()| SagaTable::<Heap, Name, 9, 3>::default());
        tables[1].begin_recovery();
        let mut now = EntryMeta::default();
        let mut token = Token::new(0);

        for (position, Entry(mut command, pause)) in entries.into_iter().enumerate() {
            now = EntryMeta::new(now.index.next(), now.time.after(pause));
            match &mut command {
                Command::Answer { token: sent, .. } => *sent = token,
                Command::Renew { saga, token, .. } => {
                    let decision = [Decision::Commit, Decision::Abort][token.get() as usize % 2];
                    command = Command::Resolve { saga: saga.clone(), decision };
                }
                _ => {}
            }
            if position == usize::from(first % 16) {
                tables[1].apply(now, &UNLIMITED);
            }

            let [whole, outcome] = tables.each_mut().map(|table| {
                table.tick(now);
                (table.apply(now, &command), table.deadline(), view(table), table.check_invariants())
            });
            assert_eq!(whole, outcome);
            if let Reply::Claimed(task) = whole.0 {
                token = task.token;
            }
        }

        tables.iter_mut().for_each(|table| table.doubt_decisions_after(CommandIndex::new(committed.into())));
        view(&tables[0]) == view(&tables[1])
    }
}
