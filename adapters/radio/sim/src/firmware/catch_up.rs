//! A snapshot transfer that is interrupted while clients are busy.

use super::site::Site;
use super::{Firmware, Violation};
use std::time::Duration;

/// A voter needs a state of this many `bytes` while three clients are busy. It first fails during the
/// transfer, then hears no more chunks, and then catches up. Returns the time that this takes, and the
/// entries meanwhile.
///
/// # Errors
/// The voter does not catch up, or has slowed the others for too long.
pub fn interrupt_catch_up(firmware: &Firmware, bytes: u16, seed: u64) -> Result<(Duration, u64), Violation> {
    const ENTRIES: u64 = 80;
    const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
    let mut site = Site::new(firmware, seed);
    site.clients.clone().for_each(|at| site.seen.borrow_mut().boards[at].is_busy = true);
    site.settle()?;
    let (usual, at) = (site.advance(ENTRIES)?, site.any_voter());
    site.power_off(at);
    site.advance(20)?;
    for is_distant in [false, true] {
        site.boot(at);
        site.seen.borrow_mut().boards[at].long_frames = Some(u32::from(bytes) / 64);
        site.expect("a transfer begins", |seen| seen.boards[at].long_frames == Some(0))?;
        site.note(&format!("board {} is {}", at + 1, if is_distant { "distant" } else { "off" }));
        if !is_distant {
            site.power_off(at);
        }
        let (mut took, end) = (Duration::ZERO, site.seen.borrow().applied() + ENTRIES);
        while site.seen.borrow().applied() < end {
            let pause = site.advance(1)?;
            if pause > COMMAND_TIMEOUT {
                return Err(site.violation(format!("no command is applied for {pause:.1?}")));
            }
            took += pause;
        }
        if took > 3 * usual + Duration::from_secs(if is_distant { 10 } else { 5 }) {
            return Err(site.violation(format!("{ENTRIES} commands take {took:.1?}, and {usual:.1?} before")));
        }
    }
    site.boot(at);
    let before = site.seen.borrow().applied();
    let took = site.catch_up(at)?;
    Ok((took, site.seen.borrow().applied() - before))
}
