//! Slows a client down while its answers are large.
//!
//! Nobody knows the size of a reply before its command has taken effect. So a client infers from its recent
//! answers how many commands and queries may be in flight, as TCP does in its slow start (RFC 5681, 3.1).

use quorate::exactly_once::{MAX_REQUESTS, WINDOW_BYTES};

/// The requests that a client sends before it has seen an answer.
const FIRST_REQUESTS: usize = 16;
/// Each small answer makes room for this many further requests, so a round trip quadruples the window.
const GROWTH: usize = 3;

/// The number of commands and queries that may await their answers.
#[derive(Clone, Copy)]
pub(super) struct Window(usize);

impl Window {
    pub(super) const fn new() -> Self {
        Self(FIRST_REQUESTS)
    }

    pub(super) const fn requests(self) -> usize {
        self.0
    }

    /// Adapts the window to an answer, while `callers` others wait.
    pub(super) fn on_answer(&mut self, size_bytes: usize, callers: usize) {
        // A window that grew while it was not needed would let the next burst through untested.
        let growth = if self.0 < 2 * callers { GROWTH } else { 0 };
        let fitting = WINDOW_BYTES / size_bytes.max(1);
        self.0 = (self.0 + growth).min(fitting).clamp(1, MAX_REQUESTS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_opens_only_for_a_burst_of_small_answers() {
        let mut window = Window::new();
        let mut after = |count, size_bytes, callers| {
            for _ in 0..count {
                window.on_answer(size_bytes, callers);
            }
            window.requests()
        };
        assert_eq!(after(10_000, 8, 1), FIRST_REQUESTS);
        assert_eq!(after(10_000, 16 << 10, 4000), 256);
        assert_eq!(after(1280, 8, 4000), MAX_REQUESTS);
        assert_eq!(after(1, 1 << 20, 4000), 4);
        assert_eq!(after(1, 8 << 20, 4000), 1);
    }
}
