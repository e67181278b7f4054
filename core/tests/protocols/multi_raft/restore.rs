//! Settings, and what a node finds on its disk.

use super::support::*;
use crate::driver::disk::Disk;
use quorate::multi_raft::Settings;
use quorate::{DurableMachine, Instant, RestoreError};
use std::time::Duration;

fn restore_error(settings: &<Node as DurableMachine>::Settings) -> Option<RestoreError> {
    Disk::default().restore::<Node>(settings, 1, Instant::default()).err()
}

/// The error of a node with two groups that finds this disk.
fn disk_error(disk: &Disk) -> Option<RestoreError> {
    disk.restore::<Node>(&settings(NODES[0], 2), 7, Instant::default()).err()
}

#[test]
fn invalid_settings_are_rejected() {
    let id = NODES[0];
    let sound = || settings(id, 2);
    assert_eq!(restore_error(&sound()), None);
    assert_eq!(restore_error(&settings(id, 0)), Some(RestoreError::InvalidSettings("there are no groups")));
    let twice = Settings {
        groups: vec![
            (group(1), group_settings(id)),
            (group(0), group_settings(id)),
            (group(1), group_settings(id)),
        ],
        ..sound()
    };
    assert_eq!(restore_error(&twice), Some(RestoreError::InvalidSettings("a group is listed twice")));
    let mixed = Settings {
        groups: vec![(group(1), group_settings(id)), (group(2), group_settings(NODES[1]))],
        ..sound()
    };
    assert_eq!(restore_error(&mixed), Some(RestoreError::InvalidSettings("the groups name different nodes")));
    let never = Settings { heartbeat_interval: Duration::ZERO, ..sound() };
    assert_eq!(restore_error(&never), Some(RestoreError::InvalidSettings("the heartbeat interval is zero")));
    let hasty = Settings { liveness_timeout: Duration::from_millis(299), ..sound() };
    assert_eq!(
        restore_error(&hasty),
        Some(RestoreError::InvalidSettings("the liveness timeout is shorter than three heartbeat intervals"))
    );
    let stranger = Settings { groups: vec![(group(1), group_settings(9))], ..sound() };
    assert!(
        matches!(restore_error(&stranger), Some(RestoreError::InvalidSettings(_))),
        "a node rejects what its group rejects"
    );
}

#[test]
fn each_group_restores_its_own_records() {
    let mut cluster = Cluster::new(|id| settings(id, 3));
    cluster.advance(Duration::from_secs(2));
    for number in 0..3 {
        cluster.add(NODES[0], number, 5 + number);
    }
    let before: Vec<_> = (0..3).map(|of| cluster.status(NODES[2], of).term).collect();
    for id in NODES {
        cluster.crash(id);
    }
    for id in NODES {
        cluster.restart(id);
    }
    for (of, before) in (0..3).zip(before) {
        assert!(cluster.status(NODES[2], of).term >= before);
        assert_eq!(cluster.total(NODES[1], of), 5 + of);
    }
}

#[test]
fn records_of_an_unconfigured_group_are_rejected() {
    let mut cluster = Cluster::new(|id| settings(id, 3));
    cluster.advance(Duration::from_secs(2));
    let host = cluster.host(NODES[0]);
    let found = disk_error(&host.disk);
    assert_eq!(found, Some(RestoreError::InvalidSettings("there are records of a group that is not listed")));
    let of = quorate::SnapshotId::new(quorate::Position::ORIGIN, 0).in_group(group(2));
    let found = disk_error(&Disk { snapshots: vec![(of, Vec::new())], ..Disk::default() });
    assert_eq!(
        found,
        Some(RestoreError::InvalidSettings("there are snapshots of a group that is not listed"))
    );
}

#[test]
fn malformed_record_is_rejected() {
    for record in [&[][..], &[1], &[2, 0, 1], &[1, 0, 1, 9]] {
        let found = disk_error(&Disk::with_records([record.to_vec()]));
        assert!(matches!(found, Some(RestoreError::Malformed(_))), "{record:?}: {found:?}");
    }
}
