//! Panics of the code under test, as violations.

use super::invariant::BrokenInvariant;
use crate::base::laws;
use std::cell::{Cell, RefCell};
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::sync::Once;

thread_local! {
    static EXPECTATION: Cell<Expectation> = const { Cell::new(Expectation::Uncaught) };
    static LOCATION: RefCell<String> = const { RefCell::new(String::new()) };
}

/// What a panic on this thread means.
#[derive(Clone, Copy)]
enum Expectation {
    Uncaught,
    Violation,
    Intended,
}

/// Calls a function. Its panic is not printed, because shrinking repeats it thousands of times, and because
/// the hook of a fuzzer would abort. `RUST_BACKTRACE=full` prints it all the same.
pub fn catch<T>(run: impl FnOnce() -> Result<T, BrokenInvariant>) -> Result<T, BrokenInvariant> {
    if !prepare_to_catch() {
        return run();
    }
    let outer = EXPECTATION.replace(Expectation::Violation);
    let result = catch_unwind(AssertUnwindSafe(run));
    EXPECTATION.set(outer);
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<&str>().copied();
        let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        Err(BrokenInvariant::new(laws::NO_PANIC, format!("{}{}", text.unwrap_or_default(), LOCATION.take())))
    })
}

/// Returns whether a function panics, and never prints that panic. `None` if a panic cannot be caught.
pub(crate) fn occurs_in(run: fn()) -> Option<bool> {
    prepare_to_catch().then(|| {
        let outer = EXPECTATION.replace(Expectation::Intended);
        let has_panicked = catch_unwind(run).is_err();
        EXPECTATION.set(outer);
        has_panicked
    })
}

/// Installs the hook that hides caught panics. Returns false if a panic would abort the process.
fn prepare_to_catch() -> bool {
    static HOOK: Once = Once::new();
    if cfg!(panic = "abort") || std::thread::panicking() {
        return false;
    }
    HOOK.call_once(|| {
        let (print, is_wanted) =
            (panic::take_hook(), std::env::var("RUST_BACKTRACE").is_ok_and(|is| is == "full"));
        panic::set_hook(Box::new(move |panic| {
            let location = panic.location().map(|at| format!(" at {}:{}", at.file(), at.line()));
            let _ = LOCATION.try_with(|last| last.replace(location.unwrap_or_default()));
            match EXPECTATION.get() {
                Expectation::Uncaught => print(panic),
                Expectation::Violation if is_wanted => print(panic),
                Expectation::Violation | Expectation::Intended => {}
            }
        }));
    });
    true
}
