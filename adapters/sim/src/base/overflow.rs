//! Warns if the code under test was compiled without overflow checks.

use super::panics;
use super::text::paragraph;
use std::hint::black_box;
use std::io::{self, Write};
use std::ops::Add;
use std::sync::OnceLock;

/// The item for the list of what a check has not seen.
pub(crate) const NOT_SEEN: &str = "overflows of integers (overflow checks are off)";

const WARNING: &str = "overflow checks are off, so this check cannot find an overflow of an integer. With \
                       `--release`, also pass `--config profile.release.overflow-checks=true` to cargo.";

static ARE_CHECKED: OnceLock<bool> = OnceLock::new();

/// Warns once in a process, unless an overflow panics in the caller's crate. `T` is a type of the user.
///
/// Stable Rust has no `cfg` for this setting, which may also differ between crates. But `Add::add` takes the
/// setting of the crate that instantiates it, and with `T` that is the user's crate.
#[allow(clippy::extra_unused_type_parameters, reason = "it selects the crate that compiles the addition")]
pub fn warn_unless_checked<T>() {
    probe_once(|| _ = black_box(Add::add(black_box(u8::MAX), 1)));
}

/// Returns true if `warn_unless_checked` has warned.
pub(crate) fn are_unchecked() -> bool {
    ARE_CHECKED.get() == Some(&false)
}

fn probe_once(overflow: fn()) {
    ARE_CHECKED.get_or_init(|| {
        // If a panic cannot be caught, assume the default of the compiler.
        let are_checked = panics::occurs_in(overflow).unwrap_or(cfg!(debug_assertions));
        if !are_checked {
            // The test harness hides the `eprint` of a test that passes.
            let _ = io::stderr().write_all(paragraph("warning", WARNING).as_bytes());
        }
        are_checked
    });
}
