//! Requests that were given up have no effect later.

use super::clients::{repeat, request_frame};
use super::*;
use postcard::experimental::max_size::MaxSize;

const WEEK: Duration = Duration::from_secs(7 * 86_400);

/// A cluster that has applied one command, and the frame of a second one that was jammed.
fn jammed_command(seed: u64) -> (Cluster<Ledger, 3>, Vec<u8>) {
    let mut cluster = Cluster::new(Conditions::default(), seed, |_| {});
    let client = cluster.add(31, None);
    cluster.boot_all();
    assert_eq!(count(&mut cluster, client), Ok(1));

    // A command right after a response needs no hello.
    cluster.world.set_partition(client, 1);
    cluster.world.channel.borrow_mut().recording = Some(Vec::new());
    assert_eq!(count(&mut cluster, client), Err(CommandError::TimedOut));
    cluster.power_off(client);

    let frames = cluster.world.channel.borrow_mut().recording.take().expect("it was set");
    let is_from_client = |frame: &Vec<u8>| frame[2] == 31;
    (cluster, frames.into_iter().find(is_from_client).expect("a command"))
}

fn expired(cluster: &Cluster<Ledger, 3>) -> u32 {
    (0..3).filter_map(|at| cluster.status(at)).map(|status| status.link.dropped.expired).sum()
}

#[test]
fn jammed_command_expires_under_the_same_leader() {
    let (mut cluster, frame) = jammed_command(1);

    repeat(&mut cluster.world, frame, 100);
    cluster.world.run_for(2 * SECOND);

    assert!(expired(&cluster) > 0);
    assert_eq!(count(&mut cluster, 0), Ok(2));
}

#[test]
fn jammed_command_expires_although_all_clocks_start_again() {
    let (mut cluster, frame) = jammed_command(1);

    for at in 0..3 {
        cluster.boot(at);
    }
    repeat(&mut cluster.world, frame, 100);
    cluster.world.run_for(8 * SECOND);

    assert!(expired(&cluster) > 0);
    assert_eq!(count(&mut cluster, 0), Ok(2));
}

#[test]
fn command_in_the_log_of_a_lone_leader_does_not_outlast_an_outage() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    assert_eq!(count(&mut cluster, leader), Ok(1));
    cluster.power_off((leader + 1) % 3);
    cluster.power_off((leader + 2) % 3);
    assert_eq!(count(&mut cluster, leader), Err(CommandError::TimedOut));

    cluster.power_off(leader);
    cluster.world.run_for(WEEK);
    // Among two voters, the one with the longer log would have to lead.
    cluster.boot(leader);
    cluster.boot((leader + 1) % 3);

    assert_eq!(count(&mut cluster, leader), Ok(2));
}

#[test]
fn leader_that_resumes_after_a_stall_withdraws_its_command() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    let follower = (leader + 1) % 3;
    cluster.world.run_for(SECOND);
    cluster.power_off((leader + 2) % 3);

    cluster.world.set_cut(leader, follower, true);
    cluster.spawn(leader, async |handle| _ = handle.command((1, 0)).await);
    cluster.world.run_for(SECOND / 100);
    cluster.world.hang(leader, 60 * SECOND);
    cluster.world.run_for(SECOND);
    cluster.world.set_cut(leader, follower, false);
    cluster.world.run_for(65 * SECOND);

    assert_eq!(count(&mut cluster, leader), Ok(1));
}

/// A state with an upgrade.
#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
struct Release<const VERSION: u8>(u32);

impl<const VERSION: u8> quorate::State for Release<VERSION> {
    const VERSION: u8 = VERSION;
    type Command = ();
    type Reply = u32;

    fn apply(&mut self, _: EntryMeta, (): &()) -> u32 {
        self.0 += 1;
        self.0
    }
}

/// Repeats a request of board 31 that was invited at the leader's boot, after `delay`. Returns whether the
/// log has grown, and the active version.
fn replay_after<A: Bounded>(
    cluster: &mut Cluster<A, 4, true>,
    delay: Duration,
    request: &[u8],
) -> (bool, u8) {
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    cluster.world.run_for(delay);
    let before = cluster.status(leader).expect("it runs").raft.applied;

    let packet = [&[31, 1, before.get() as u8, 0], request].concat();
    repeat(&mut cluster.world, request_frame(leader, &packet), 100);
    cluster.world.run_for(SECOND);

    let status = cluster.status(leader).expect("it runs");
    (status.raft.applied > before, status.version)
}

#[test]
fn request_to_join_expires() {
    for (delay, has_effect) in [(2 * SECOND, true), (6 * SECOND, false)] {
        let (mut cluster, _) = started::<Ledger, 4, true>();
        cluster.power_off(1);
        assert_eq!(replay_after(&mut cluster, delay, &[1, 3, 1, 2, 1]), (has_effect, 1));
    }
}

#[test]
fn recorded_request_to_join_causes_only_one_change() {
    let (mut cluster, _) = started::<Ledger, 4, true>();
    cluster.power_off(1);
    replay_after(&mut cluster, 2 * SECOND, &[1, 3, 1, 2, 1]);

    let (members, _) = cluster.call(0, async |handle| handle.members().await).expect("it ends");
    assert_eq!(members.map(|members| members.len()), Ok(2), "the dead voter has left, and nobody has joined");
}

/// A cluster of version 1, whose members all run a later release.
fn updated<const VERSION: u8>() -> Cluster<Release<VERSION>, 4, true> {
    let (mut old, _) = started::<Release<1>, 4, true>();
    old.world.run_for(SECOND);

    let mut new = Cluster::new(Conditions::default(), 2, |_| {});
    for (new, old) in new.boards.iter_mut().zip(&old.boards) {
        new.flash = old.flash.clone();
    }
    new.boot_all();
    new
}

#[test]
fn release_between_the_active_and_the_latest_one_finishes_nothing() {
    let (_, version) = replay_after(&mut updated::<3>(), 2 * SECOND, &[2, 4]);
    assert_eq!(version, 1);
}

#[test]
fn call_that_was_refused_does_not_finish_an_upgrade() {
    let mut cluster = updated::<2>();
    assert_eq!(replay_after(&mut cluster, SECOND, &[2, 0]), (true, 1));
    assert_eq!(replay_after(&mut cluster, Duration::ZERO, &[2, 4]), (false, 1));
}

#[test]
fn request_to_finish_an_upgrade_expires() {
    for (delay, expected) in [(2 * SECOND, (true, 2)), (6 * SECOND, (false, 1))] {
        assert_eq!(replay_after(&mut updated::<2>(), delay, &[2, 4]), expected);
    }
}
