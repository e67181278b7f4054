//! Measures the depth of the stack.

use core::ptr;
use cortex_m::register::msp;

const PAINT: u32 = 0xC0DE_57AC;

/// Painted memory below the stack pointer, more than any call should use.
const PAINTED_BYTES: usize = 6 * 1024;

/// Maximum stack depth of the measured calls.
#[derive(Debug)]
pub struct StackMeter {
    deepest: usize,
}

impl StackMeter {
    /// A meter without measurements.
    pub const NEW: Self = Self { deepest: 0 };

    /// Maximum depth so far, in bytes.
    pub fn deepest(&self) -> usize {
        self.deepest
    }

    /// Runs `call`, and measures its stack.
    #[inline(never)]
    #[expect(unsafe_code, reason = "safe code cannot read the unused stack")]
    pub fn measure<R>(&mut self, call: impl FnOnce() -> R) -> R {
        let top = msp::read() as usize;
        let words = || (top - PAINTED_BYTES..top).step_by(4).map(|at| at as *mut u32);
        for word in words() {
            // SAFETY: the memory below the stack pointer is unused, no interrupt is enabled, and the statics
            // of the measuring images end more than `PAINTED_BYTES` below.
            unsafe { ptr::write_volatile(word, PAINT) };
        }
        let result = call();
        // SAFETY: as above. Unused words still have their paint.
        let untouched_words =
            words().take_while(|&word| unsafe { ptr::read_volatile(word) } == PAINT).count();
        assert!(untouched_words > 0, "a call used more stack than the painted memory");
        self.deepest = self.deepest.max(PAINTED_BYTES - untouched_words * 4);
        result
    }
}
