//! Paces the zeros for a new file by the syncs of the log.
//!
//! A sync waits for all bytes that the disk has got before it. Behind 1 MiB of zeros, a small sync takes many
//! times as long as usual. So each sync of a busy log lets only a small piece of zeros follow.

use std::mem;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::files::SYNC_INTERVAL_BYTES;
use crate::format::padded;

/// The zeros that follow each byte of the log. A new file is up to four times as long as the segment that the
/// log fills meanwhile, so the file is ready when half of that segment is left.
const ZEROS_PER_BYTE: u64 = 8;
/// A log that has not synced for this long is idle.
pub(crate) const IDLE_TIME: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct Pace {
    state: Mutex<PaceState>,
    changed: Condvar,
}

#[derive(Default)]
struct PaceState {
    /// The bytes that the log has synced since the last piece.
    synced_bytes: u64,
    /// The log has synced between the last two pieces, or since then.
    is_busy: bool,
    /// The log waits for the file, so no sync will come.
    is_awaited: bool,
    is_writer_waiting: bool,
}

impl Pace {
    pub(crate) fn on_sync(&self, bytes: u64) {
        let mut state = self.lock();
        state.synced_bytes = state.synced_bytes.saturating_add(bytes);
        state.is_busy = true;
        state.is_awaited = false;
        self.wake_writer(state);
    }

    /// Suspends the pacing until the next sync, because the log waits for a file.
    pub(crate) fn on_awaited(&self) {
        let mut state = self.lock();
        state.is_awaited = true;
        self.wake_writer(state);
    }

    /// Forgets the syncs before a new file, which would allow a large first piece.
    pub(crate) fn on_new_file(&self) {
        self.lock().synced_bytes = 0;
    }

    /// Returns the size of the next piece in whole sectors. If the log is busy, first waits for a sync, or
    /// for `idle_time`.
    pub(crate) fn next_piece_bytes(&self, idle_time: Duration) -> u64 {
        let expects_sync =
            |state: &mut PaceState| state.is_busy && !state.is_awaited && state.synced_bytes == 0;
        let mut state = self.lock();
        if !idle_time.is_zero() {
            state.is_writer_waiting = true;
            let waited = self.changed.wait_timeout_while(state, idle_time, expects_sync);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.is_writer_waiting = false;
        }

        let synced_bytes = mem::take(&mut state.synced_bytes);
        state.is_busy = synced_bytes > 0;
        if state.is_busy && !state.is_awaited {
            padded(synced_bytes.saturating_mul(ZEROS_PER_BYTE).min(SYNC_INTERVAL_BYTES))
        } else {
            SYNC_INTERVAL_BYTES
        }
    }

    /// A notification is a system call, which most syncs do not need.
    fn wake_writer(&self, state: MutexGuard<'_, PaceState>) {
        let is_waiting = state.is_writer_waiting;
        drop(state);
        if is_waiting {
            self.changed.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, PaceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// A test hangs if it waits for this time.
    const FOR_EVER: Duration = Duration::from_secs(1 << 20);

    /// Calls `event` while the writer waits for a busy log. Returns the piece that the writer then gets.
    fn piece_after(event: fn(&Pace)) -> u64 {
        let pace = Pace::default();
        pace.on_sync(1 << 30);
        pace.on_new_file();

        thread::scope(|scope| {
            let writer = scope.spawn(|| pace.next_piece_bytes(FOR_EVER));
            while !pace.lock().is_writer_waiting && !writer.is_finished() {
                thread::yield_now();
            }
            event(&pace);
            writer.join().expect("no panic")
        })
    }

    #[test]
    fn piece_waits_for_a_sync_and_grows_with_it() {
        assert_eq!(piece_after(|pace| pace.on_sync(4096)), 32 << 10);
        assert_eq!(piece_after(|pace| pace.on_sync(32 << 10)), 256 << 10);
        assert_eq!(piece_after(|pace| pace.on_sync(1 << 30)), SYNC_INTERVAL_BYTES);
    }

    #[test]
    fn log_that_waits_for_the_file_ends_the_pacing() {
        assert_eq!(piece_after(Pace::on_awaited), SYNC_INTERVAL_BYTES);
    }

    #[test]
    fn log_that_becomes_idle_delays_only_one_piece() {
        let pace = Pace::default();
        pace.on_sync(4096);
        assert_eq!(pace.next_piece_bytes(FOR_EVER), 32 << 10);
        assert_eq!(pace.next_piece_bytes(Duration::from_nanos(1)), SYNC_INTERVAL_BYTES);
        assert_eq!(pace.next_piece_bytes(FOR_EVER), SYNC_INTERVAL_BYTES);
    }
}
