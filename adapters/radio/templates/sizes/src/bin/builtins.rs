//! Checks the routines for copying and dividing that the template of the nRF52840 has in assembly.
#![no_std]
#![no_main]
#![allow(unsafe_code, reason = "assembly")]

use core::hint::black_box;
use cortex_m as _; // for the critical section of semihosting
use cortex_m_semihosting::{debug, hprintln};
use quorate::Rng;

// Cortex-M3 and later.
#[cfg(target_has_atomic = "32")]
core::arch::global_asm!(include_str!("../../../nrf52840/src/builtins.s"), options(raw));

const BYTES: usize = 32;

#[cortex_m_rt::entry]
fn main() -> ! {
    for (from, to, len) in (0..8 * 8 * 24).map(|case| black_box((case % 8, case / 8 % 8, case / 64))) {
        let check = |change: &dyn Fn(&mut [u8]), expected: &dyn Fn(usize) -> usize| {
            let mut bytes = numbered();
            change(black_box(&mut bytes));
            for (at, byte) in bytes.into_iter().enumerate() {
                assert_eq!(
                    usize::from(byte),
                    if (to..to + len).contains(&at) { expected(at - to) } else { at }
                );
            }
        };
        check(&|bytes| bytes.copy_within(from..from + len, to), &|at| from + at);
        check(&|bytes| bytes[to..][..len].copy_from_slice(&numbered()[from..][..len]), &|at| from + at);
        check(&|bytes| bytes[to..][..len].fill(black_box(200)), &|_| 200);
        check(&|bytes| bytes[to..][..len].fill(0), &|_| 0);
    }
    let mut rng = Rng::new(1);
    for shifts in 0..64 * 64 * 8 {
        let (dividend, divisor) = (rng.next() >> (shifts % 64), (rng.next() >> (shifts / 64 % 64)).max(1));
        let (quotient, remainder) = (black_box(dividend / divisor), black_box(black_box(dividend) % divisor));
        assert!(remainder < divisor);
        assert_eq!(u128::from(quotient) * u128::from(divisor) + u128::from(remainder), dividend.into());
    }
    exit(debug::EXIT_SUCCESS)
}

fn numbered() -> [u8; BYTES] {
    core::array::from_fn(|at| at as u8)
}

fn exit(status: debug::ExitStatus) -> ! {
    loop {
        debug::exit(status);
    }
}

#[panic_handler]
fn on_panic(info: &core::panic::PanicInfo<'_>) -> ! {
    hprintln!("{}", info);
    exit(debug::EXIT_FAILURE)
}
