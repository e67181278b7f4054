//! The second release of `valves`, which also counts how often a valve was opened.
#![no_std]
#![no_main]

use boards::valves::{self, Valve};
use core::pin::pin;
use embassy_time::Timer;
use postcard::experimental::max_size::MaxSize;
use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate_embassy::{EntryMeta, Radio, State, Voter, Watchdog};

/// Board 1 finishes the upgrade when it has run for this long, so update it last. The tests on emulated
/// boards set a shorter time.
const PROBATION_SECONDS: u64 = boards::number_or(option_env!("PROBATION_SECONDS"), 24 * 3600);

/// The state of the first release, and the openings since the upgrade.
#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
struct Valves(valves::Valves, u64);

impl State for Valves {
    const VERSION: u8 = 2;
    type Command = Option<u8>;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, open: &Option<u8>) {
        if entry.version >= 2 && open.is_some() && *open != self.0.open {
            self.1 += 1;
        }
        self.0.apply(entry, open);
    }

    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        if version == 1 { codec::encode(&self.0, sink) } else { codec::encode(self, sink) }
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        if version == 1 { Ok(Self(codec::decode_exact(bytes)?, 0)) } else { codec::decode_exact(bytes) }
    }
}

static VALVES: Voter<Valves, { boards::VOTERS }, false, 1024> = Voter::new();

#[embassy_executor::main]
async fn main(_spawner: embassy_executor::Spawner) {
    let boards::Parts { board, membership, mut button, mut led } = boards::init().await;
    let me = board.config.id.get() as u8;
    let timeouts = board.config.timeouts(board.radio.phy(), boards::VOTERS);
    let handover = quorate_embassy::handover(&timeouts, board.watchdog.timeout(), valves::TRAVEL);
    // The LED stands for the valve, and is lit while its pin is low.
    let valve = Valve::new(me, handover, |is_open| led.set_level((!is_open).into()));
    let show = |state: Option<&Valves>| {
        valve.show(state.map(|valves| &valves.0));
        if let Some(valves) = state {
            defmt::info!("{=u64} openings", valves.1);
        }
    };

    // Without `pin!`, the memory of the voter may be copied on the stack.
    let voter = pin!(VALVES.run(board, membership, show));
    let vote = async { boards::report(voter.await) };
    let press = async {
        loop {
            button.wait_for_falling_edge().await;
            defmt::info!("command: {}", VALVES.command(valve.toggle()).await);
        }
    };
    let finish = async {
        if me == 1 {
            Timer::after_secs(PROBATION_SECONDS).await;
            defmt::info!("upgrade: {}", VALVES.finish_upgrade().await);
        }
        core::future::pending::<()>().await
    };
    embassy_futures::select::select4(vote, valve.run(), press, finish).await;
}
