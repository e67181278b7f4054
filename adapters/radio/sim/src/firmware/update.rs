//! The script of an update: back and forth, finishing too early, finishing, and going back too late.

use super::{Decodes, Firmware, Site, Violation};
use crate::{Entropy, World};
use embassy_time::Timer;
use quorate::Instant;
use quorate::codec::Sink;
use quorate_embassy::{CommandError, Config, Error, Phy, Radio};
use quorate_radio::{FRAME_BYTES, Link, MessageKind};

/// Calls of `finish_upgrade`, of which one has to get the expected answer. Others may meet an election.
const ATTEMPTS: usize = 10;
/// A board that misses so many entries needs a snapshot.
const MANY_ENTRIES: u64 = 20;

/// The encodings of one release that another has to decode.
#[derive(Clone, Copy)]
pub(super) struct Update {
    pub(super) old_version: u8,
    pub(super) old_decodes_command: Decodes,
    pub(super) new_decodes_state: Decodes,
}

pub(super) fn run(old: &Firmware, new: &Firmware, seed: u64) -> Result<(), Violation> {
    let mut site = Site::new(old, seed);
    if new.version < old.version {
        return Err(site.violation("the new firmware has a lower `VERSION` than the old one".into()));
    }

    site.seen.borrow_mut().update = Some(Update {
        old_version: old.version,
        old_decodes_command: old.decodes_command,
        new_decodes_state: new.decodes_state,
    });
    site.install(site.clients.start, new);
    check_keys(&site, old, new)?;
    if new.version == old.version {
        return roll_out(&mut site, old, new);
    }

    // A cluster also bootstraps with the old version if only one founder has that.
    if seed % 5 == 1 {
        site.voters.clone().skip(1).for_each(|at| site.install(at, new));
    }
    site.settle()?;
    for at in site.voters.clone() {
        site.install(at, new);
        site.fault()?;
    }
    go_back(&mut site, old, new)?;
    replay(&mut site)?;
    finish(&mut site, old, new, seed % 3 != 1)?;

    let at = site.any_voter();
    site.world.set_jammed(at, true);
    expect_stop(&mut site, at, old)?;
    site.world.set_jammed(at, false);
    site.install(at, new);
    site.fault()?;
    site.settle()?;
    site.idle()
}

/// Both releases run side by side during an update, so each has to accept the frames of the other.
fn check_keys(site: &Site<'_>, old: &Firmware, new: &Firmware) -> Result<(), Violation> {
    let [old, new] = [(old, 1), (new, 2)].map(|(firmware, id)| {
        let mut config = Config::new(7, id).insecure();
        (firmware.configure)(&mut config);
        config
    });

    let problem = if drops_frames(&old, &new) == Some(true) {
        "the old firmware drops the frames of the new one"
    } else if drops_frames(&new, &old) == Some(true) {
        "the new firmware drops the frames of the old one"
    } else {
        return Ok(());
    };
    Err(site.violation(format!(
        "{problem}: keep the cluster ID, and replace a key in three releases, whose `key` and `second_key` \
         are (old, new), (new, old) and (new, None)"
    )))
}

/// Returns `None` if the settings allow no frame at all, which the boards report themselves.
fn drops_frames(receiver: &Config, sender: &Config) -> Option<bool> {
    let link = |config: &Config| {
        Link::<1, 128, 64>::new(config.link(1, Phy::IEEE_802_15_4, &mut Entropy::new(0)), 0).ok()
    };
    let mut sending = link(sender)?;
    sending.enqueue(Instant::default(), receiver.id, MessageKind::Peer, |buffer| buffer.put(&[0]));

    let now = sending.deadline()?;
    let mut frame = sending.transmit(now, FRAME_BYTES)?.frame().to_vec();
    Some(link(receiver)?.receive(now, &mut frame).is_none())
}

/// A release with the same version has no upgrade to finish. The voters get it one at a time, go back, and
/// get it again. Each mix of the two releases has to serve all boards.
fn roll_out<'f>(site: &mut Site<'f>, old: &'f Firmware, new: &'f Firmware) -> Result<(), Violation> {
    site.settle()?;
    for (firmware, name) in [(new, "new"), (old, "old"), (new, "new")] {
        site.note(&format!("the voters get the {name} firmware"));
        for at in site.voters.clone() {
            site.install(at, firmware);
            site.fault()?;
            site.settle()?;
            site.idle()?;
        }
    }
    Ok(())
}

/// A client with the `early` firmware has a command refused, and is switched off. Its frames come back after
/// the upgrade. The invariant of the `new` firmware has to notice that command.
pub fn replay_early_command([old, new, early]: &[Firmware; 3], seed: u64) -> Result<(), Violation> {
    let mut site = Site::new(old, seed);
    site.settle()?;
    (0..=site.clients.start).for_each(|at| site.install(at, new));
    site.settle()?;
    let at = site.clients.end - 1;
    site.install(at, early);
    site.seen.borrow_mut().boards[at].is_recorded = true;
    site.expect("the command is refused", |seen| seen.boards[at].is_served)?;
    site.power_off(at);
    upgrade(&mut site, new)?;
    replay(&mut site)
}

/// A voter that is off or old prevents the upgrade. Then all go back, and forth again.
fn go_back<'f>(site: &mut Site<'f>, old: &'f Firmware, new: &'f Firmware) -> Result<(), Violation> {
    site.settle()?;
    let absent = site.any_voter();
    expect_answer_at(site, site.clients.end - 1, Err(CommandError::NoUpgrade))?;
    // The leader has just heard of its new firmware.
    site.install(absent, old);
    expect_answer(site, Err(CommandError::Outdated))?;
    site.install(absent, new);
    site.settle()?;
    // Fewer than three voters have no majority without one.
    if site.voters.len() > 2 {
        site.note(&format!("board {} is off", absent + 1));
        site.power_off(absent);
        expect_answer(site, Err(CommandError::Outdated))?;
        site.advance(MANY_ENTRIES)?;
    }
    site.install(absent, old);
    site.idle()?;
    expect_answer(site, Err(CommandError::Outdated))?;
    for firmware in [old, new] {
        for at in site.voters.clone() {
            site.power_off(at);
            site.pause(4_000)?;
            site.install(at, firmware);
        }
        site.settle()?;
    }
    Ok(())
}

/// The requests that were refused have no effect now.
fn replay(site: &mut Site<'_>) -> Result<(), Violation> {
    site.note("the refused requests are replayed");
    let (mut radio, frames) = (site.world.antenna(World::INTERFERENCE), site.seen.borrow().recorded.clone());
    site.world.spawn(World::INTERFERENCE, async move {
        for frame in frames.iter().cycle() {
            let _ = radio.send(frame).await;
            Timer::after_millis(50).await;
        }
    });
    site.pause(5_000)?;
    site.world.power_off(World::INTERFERENCE);
    Ok(())
}

/// Finishes the upgrade. When only the leader knows that, all go back, or a follower `misses_it` and goes
/// back later.
fn finish<'f>(
    site: &mut Site<'f>,
    old: &'f Firmware,
    new: &'f Firmware,
    misses_it: bool,
) -> Result<(), Violation> {
    upgrade(site, new)?;
    if site.voters.len() > 2 && misses_it {
        let at = site.voters.clone().min_by_key(|&at| site.seen.borrow().boards[at].applied).unwrap_or(0);
        site.power_off(at);
        let entries = site.world.rng.below(4 * MANY_ENTRIES);
        site.advance(entries)?;
        expect_stop(site, at, old)?;
        site.install(at, new);
    } else {
        site.voters.clone().for_each(|at| site.install(at, old));
        let voters = site.voters.len();
        site.expect("the old firmware loses its majority", |seen| {
            2 * seen.boards.iter().filter(|boot| boot.error.is_some()).count() >= voters
        })?;
        site.voters.clone().for_each(|at| site.install(at, new));
    }
    expect_answer(site, Ok(()))?;
    site.settle()
}

/// Lets boards call `finish_upgrade` until one voter has applied the upgrade.
fn upgrade(site: &mut Site<'_>, new: &Firmware) -> Result<(), Violation> {
    site.seen.borrow_mut().allowed_version = new.version;
    for _ in 0..ATTEMPTS {
        let caller = site.world.rng.below(site.clients.start as u64 + 1) as usize;
        call(site, caller)?;
        if site.seen.borrow().version == new.version {
            break;
        }
    }
    site.expect("the upgrade is finished", |seen| seen.version == new.version).map(drop)
}

/// Lets a board call `finish_upgrade`, and waits until that returns or takes effect.
fn call(site: &mut Site<'_>, at: usize) -> Result<Option<Result<(), CommandError>>, Violation> {
    site.note(&format!("board {} calls `finish_upgrade`", at + 1));
    let before = site.seen.borrow().version;
    site.seen.borrow_mut().boards[at].is_finishing = true;
    site.expect("the call returns", |seen| !seen.boards[at].is_finishing || seen.version > before)?;
    Ok(site.seen.borrow_mut().boards[at].finished.take())
}

fn expect_answer(site: &mut Site<'_>, expected: Result<(), CommandError>) -> Result<(), Violation> {
    expect_answer_at(site, site.clients.start, expected)
}

fn expect_answer_at(
    site: &mut Site<'_>,
    at: usize,
    expected: Result<(), CommandError>,
) -> Result<(), Violation> {
    for _ in 0..ATTEMPTS {
        match call(site, at)? {
            Some(answer) if answer == expected => return Ok(()),
            Some(Err(CommandError::TimedOut | CommandError::Busy)) | None => {}
            Some(answer) => return Err(site.violation(format!("`finish_upgrade` returns {answer:?}"))),
        }
    }
    Err(site.violation(format!("`finish_upgrade` never returns {expected:?}")))
}

fn expect_stop<'f>(site: &mut Site<'f>, at: usize, old: &'f Firmware) -> Result<(), Violation> {
    site.install(at, old);
    site.expect("the old firmware stops", |seen| seen.boards[at].error == Some(Error::Outdated)).map(drop)
}
