//! Warns if the firmware under test was compiled without overflow checks.

use std::cell::Cell;
use std::hint::black_box;
use std::io::{self, Write};
use std::ops::Add;
use std::panic;
use std::sync::Once;

const WARNING: &str = "warning: overflow checks are off, so these simulated boards cannot find an overflow \
                       of an integer. With `--release`, also pass `--config \
                       profile.release.overflow-checks=true` to cargo.\n";

/// Warns once in a process, unless an overflow panics in the crate that names the state `A`. `Add::add` takes
/// the setting of the crate that instantiates it.
#[allow(clippy::extra_unused_type_parameters, reason = "it selects the crate that compiles the addition")]
pub(crate) fn warn_unless_checked<A>() {
    static PROBE: Once = Once::new();
    PROBE.call_once(|| {
        if !panics(|| _ = black_box(Add::add(black_box(u8::MAX), 1))) {
            // The test harness hides the `eprint` of a test that passes.
            let _ = io::stderr().write_all(WARNING.as_bytes());
        }
    });
}

/// Returns true if an overflow panics, and prints nothing. If a panic cannot be caught, assumes the default
/// of the compiler.
fn panics(overflow: fn()) -> bool {
    thread_local!(static IS_PROBING: Cell<bool> = const { Cell::new(false) });
    if cfg!(panic = "abort") || std::thread::panicking() {
        return cfg!(debug_assertions);
    }

    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if !IS_PROBING.get() {
            print(panic);
        }
    }));

    IS_PROBING.set(true);
    let has_panicked = panic::catch_unwind(overflow).is_err();
    IS_PROBING.set(false);
    has_panicked
}
