//! The data of each release open whole, and replay to the results that the release has acknowledged.

use quorate_releases::{KINDS, Result, releases};

fn check(name: &str) -> Result {
    let kind = KINDS.iter().find(|kind| kind.name() == name).expect("the kind exists");
    let mut releases = releases()?;
    releases.retain(|release| kind.archive(release).exists());
    assert!(!releases.is_empty());

    for release in releases {
        println!("{}", kind.archive(&release).display());
        kind.check(&release)?;
    }
    Ok(())
}

#[test]
fn replica_in_memory_opens() -> Result {
    check("memory")
}

#[test]
fn replica_with_a_finished_upgrade_opens() -> Result {
    check("upgraded")
}

#[test]
fn replica_in_redb_opens() -> Result {
    check("redb")
}

#[test]
fn marked_fields_open_in_memory() -> Result {
    check("fields-in-memory")
}

#[test]
fn marked_fields_open_in_redb() -> Result {
    check("fields-in-redb")
}

#[test]
fn pending_recovery_is_carried_out() -> Result {
    check("recovery")
}

#[test]
fn full_lock_table_opens() -> Result {
    check("lock-table")
}

#[test]
fn transactions_open() -> Result {
    check("transactions")
}

#[test]
fn sagas_open() -> Result {
    check("sagas")
}

#[test]
fn shards_open() -> Result {
    check("shards")
}

#[test]
fn registers_open() -> Result {
    check("registers")
}

#[test]
fn store_of_an_own_loop_opens() -> Result {
    check("own-loop")
}

#[test]
fn flash_of_boards_opens() -> Result {
    check("board")
}
