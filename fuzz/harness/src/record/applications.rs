//! Fuzzes the commands and the snapshots of each application. Commands are decoded from the input. The
//! snapshot of their state is altered, and a state that is restored from it applies the commands again.

use super::heap_limit;
use crate::alter::alter;
use crate::driver::{encoded, within_heap_limit};
use crate::generate::TableWithOptions;
use crate::tape::Tape;
use quorate::codec::decode;
use quorate::exactly_once::sequencer::Sequencer;
use quorate::lock_service::Name;
use quorate::saga::SagaTable;
use quorate::space::Heap;
use quorate::{Application, EntryMeta, cluster};
use std::time::Duration;

const MAX_COMMANDS: usize = 32;

pub fn run(what: u8, tape: Tape<'_>) {
    match what % 6 {
        0 => run_application::<Sequencer>(tape),
        1 => run_application::<cluster::Table>(tape),
        2 => run_application::<SagaTable<Heap<16, 64, 64>, Name, 40, 3>>(tape),
        _ => run_application::<TableWithOptions>(tape),
    }
}

pub fn run_application<A: Application>(mut tape: Tape<'_>) {
    let mut change = Tape::new(tape.bytes(12));
    let commands = tape.rest();
    let mut entry = EntryMeta { version: A::VERSION, ..EntryMeta::default() };

    let mut snapshot = apply(A::default(), &mut entry, commands);
    A::restore(&snapshot).expect("a written snapshot can be read");

    alter(&mut change, &mut snapshot);
    if let Ok(restored) = within_heap_limit(heap_limit(snapshot.len()), || A::restore(&snapshot)) {
        apply(restored, &mut entry, commands);
    }
}

/// Applies commands, each after a pause. Returns the snapshot of the result.
fn apply<A: Application>(mut state: A, entry: &mut EntryMeta, mut commands: &[u8]) -> Vec<u8> {
    for _ in 0..MAX_COMMANDS {
        let Ok((pause_millis, command)) = decode::<(u16, A::Command)>(&mut commands) else { break };
        entry.index = entry.index.next();
        entry.time = entry.time.after(Duration::from_millis(pause_millis.into()));

        state.tick(*entry);
        while state.next_notification().is_some() {}
        state.apply(*entry, &command);
        while state.next_notification().is_some() {}
    }
    encoded(|sink| state.write_snapshot(sink))
}
