//! Reads of the state and of the members.

use super::*;
use postcard::experimental::max_size::MaxSize;

fn read<A: Bounded>(cluster: &mut Cluster<A, 3>, at: usize) -> Result<A, CommandError> {
    cluster.call(at, async |handle| handle.read(&mut [0; 2_048]).await).expect("a read ends").0
}

fn with_client<A: Bounded>() -> (Cluster<A, 3>, usize, usize) {
    let (mut cluster, leader) = started();
    let client = cluster.add(31, None);
    cluster.boot(client);
    cluster.world.run_for(2 * SECOND);
    (cluster, leader, client)
}

#[test]
fn read_sees_the_last_command_and_writes_no_flash() {
    let (mut cluster, leader, client) = with_client::<Ledger>();
    let cells = |cluster: &Cluster<Ledger, 3>| {
        Vec::from_iter(cluster.boards.iter().map(|board| board.flash.0.borrow().cells.clone()))
    };
    assert_eq!(count(&mut cluster, leader), Ok(1));
    cluster.world.run_for(SECOND);
    let before = cells(&cluster);

    for at in 0..=client {
        assert_eq!(read(&mut cluster, at).map(|ledger| ledger.count), Ok(1));
    }

    assert!(cells(&cluster) == before);
}

#[test]
fn leader_without_a_majority_answers_no_read() {
    let (mut cluster, leader, client) = with_client::<Ledger>();
    assert!(read(&mut cluster, client).is_ok());

    cluster.world.set_partition(leader, 1);
    cluster.world.set_partition(client, 1);

    assert_eq!(read(&mut cluster, client), Err(CommandError::TimedOut));
}

#[test]
fn members_show_the_leader_and_a_dead_board() {
    let (mut cluster, leader, client) = with_client::<Ledger>();
    let dead = (leader + 1) % 3;
    cluster.power_off(dead);
    cluster.world.run_for(2 * SECOND);

    let (members, _) = cluster.call(client, async |handle| handle.members().await).expect("it ends");

    let members = members.expect("a leader answers");
    let seen =
        members.iter().map(|member| (member.id, member.is_voter, member.is_leader, member.is_responsive));
    assert!(seen.eq((0..3).map(|at| (at as u64 + 1, true, at == leader, at != dead))), "{members:?}");
}

/// A command counts in the first rows.
#[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
struct Rows([[u8; 32]; 32]);

impl quorate::State for Rows {
    type Command = u8;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, &rows: &u8) {
        for row in &mut self.0[..rows.into()] {
            *row = [row[0].wrapping_add(1); 32];
        }
    }
}

#[test]
fn long_state_is_read_whole_or_not_at_all_while_it_changes() {
    for (changing_rows, error) in [(1, None), (32, Some(CommandError::Busy))] {
        let (mut cluster, leader, client) = with_client::<Rows>();
        cluster.spawn(leader, async move |handle| {
            loop {
                let _ = handle.command(changing_rows).await;
                Timer::after_millis(30).await;
            }
        });

        assert_eq!(read(&mut cluster, client).err(), error);
    }
}
