//! Runs three nodes of the lock service on the board. Their output must be byte-identical to that on a
//! server. Prints the size of the machines and the maximum stack of their calls.
#![no_std]
#![no_main]

use cortex_m_rt::entry;
use cortex_m_semihosting::{debug, hprintln};
use quorate_sizes::machines::{LockNode, RAM, RaftOnly, SmallSpace};
use quorate_sizes::stack::StackMeter;
use quorate_support::lock_world::{self, DIGESTS, STEPS, make_random_request, settings};
use quorate_support::world::{CallObserver, World};
use static_cell::ConstStaticCell;

/// Measures the stack of each call.
struct StackWatch(StackMeter);

impl CallObserver for StackWatch {
    fn observe<R>(&mut self, call: impl FnOnce() -> R) -> R {
        self.0.measure(call)
    }
}

static WORLD: ConstStaticCell<World<lock_world::LockNode<SmallSpace>, 3, StackWatch>> =
    ConstStaticCell::new(World::new(settings, StackWatch(StackMeter::NEW)));

#[entry]
fn main() -> ! {
    hprintln!("size raft {}", size_of::<RaftOnly>());
    hprintln!("size locks {}", size_of::<LockNode>());
    for (machine, [voters, entries, rows], bytes) in RAM {
        hprintln!("ram {} {} {} {} {}", machine, voters, entries, rows, bytes);
    }
    let mut same = true;
    let world = WORLD.take();
    for (seed, expected) in DIGESTS {
        let digest = world.run(seed, STEPS, make_random_request).get();
        same &= digest == expected;
        hprintln!("digest {} {:016x} {}", seed, digest, digest == expected);
    }
    hprintln!("stack {}", world.observer.0.deepest());
    debug::exit(if same { debug::EXIT_SUCCESS } else { debug::EXIT_FAILURE });
    loop {
        cortex_m::asm::wfi();
    }
}

#[panic_handler]
fn on_panic(info: &core::panic::PanicInfo<'_>) -> ! {
    hprintln!("{}", info);
    debug::exit(debug::EXIT_FAILURE);
    loop {
        cortex_m::asm::wfi();
    }
}
