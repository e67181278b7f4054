//! Shards, through the handle of a host and through a client.

use super::library::{ErrorKind, Query, Shards, ShardsClient};
use super::{events, wait};
use crate::states::{Account, Balance, InMemory, InRedb, KEY};
use crate::{SCENARIO_TIMEOUT, free_host, run};
use std::time::Duration;

fn requests_outlive_their_replica<S: Account>()
where
    Balance: Query<S, Reply = u64>,
{
    let root = tempfile::tempdir().expect("a directory");
    let addresses = [(); 4].map(|()| free_host());
    let start = |at: usize, count| {
        let builder = Shards::<S>::at(&addresses[at], root.path().join(at.to_string()));
        let builder = builder.cluster(&addresses[..3]).count(count).serve_query::<Balance>();
        let builder = if at == 0 { builder.init()? } else { builder };
        wait(builder.timeout(SCENARIO_TIMEOUT / 10).start())
    };
    let [old, first, second] = [0, 1, 2].map(|at| start(at, 2).expect("it starts"));
    wait(old.ready()).expect("it runs");

    // The guard and the watch belong to the host whose replicas will leave.
    let shard = old.shard("ann");
    let guard = wait(shard.lock("ann")).expect("it is free");
    let (_, index) = wait(shard.command_with_index(1)).expect("a majority runs");
    let mut balances = events(shard.watch::<u64>(KEY, index));
    let refusal = wait(first.drain([&addresses[0]])).expect_err("two hosts would be left");
    assert_eq!(refusal.kind(), ErrorKind::Refused);

    let refusal = wait(start(3, 3).expect("it starts").ready()).expect_err("it has another count");
    assert!(refusal.to_string().contains("count(2)"), "{refusal}");
    let new = start(3, 2).expect("it starts");
    wait(new.ready()).expect("it joins");

    wait(first.drain([&addresses[0]])).expect("three hosts are left");
    let end = wait(old.stopped()).expect_err("it was not shut down");
    assert!(end.to_string().contains("drained"), "{end}");
    assert!(!root.path().join("0/shard-0").exists());

    assert_eq!(wait(shard.command_under(&guard, 2)), Ok(300));
    assert_eq!(balances.next().expect("a watch has no end").map(|event| event.value), Ok(300));

    // The new replicas are needed for each majority now.
    wait(second.shutdown()).expect("it runs");
    let client = ShardsClient::<S>::of([&addresses[3]]).timeout(Duration::from_secs(120));
    let client = wait(client.connect()).expect("the host runs");
    let all = wait(client.query_all(Balance)).expect("majorities run");
    assert_eq!((all[client.shard_of("ann")], all.iter().sum()), (300, 300));

    let refusal = start(2, 4).expect_err("its files have another count");
    assert!(refusal.to_string().contains("count(2)"), "{refusal}");
}

#[test]
fn requests_outlive_their_replica_in_memory() {
    run(requests_outlive_their_replica::<InMemory>);
}

#[test]
fn requests_outlive_their_replica_in_redb() {
    run(requests_outlive_their_replica::<InRedb>);
}

#[test]
#[cfg(unix)]
fn host_leaves_a_directory_that_has_replaced_its_own() {
    run(|| {
        let root = tempfile::tempdir().expect("a directory");
        let addresses = [(); 3].map(|()| free_host());
        let hosts = [0, 1, 2].map(|at| {
            let builder = Shards::<InRedb>::at(&addresses[at], root.path().join(at.to_string()));
            let builder = builder.cluster(&addresses).count(2).timeout(SCENARIO_TIMEOUT / 10);
            wait(if at == 0 { builder.init().expect("it is empty") } else { builder }.start())
                .expect("it starts")
        });
        wait(hosts[0].ready()).expect("it runs");

        for (round, name) in [(1, "0"), (2, "0/shard-1")] {
            let [own, moved] = [name, "moved"].map(|name| root.path().join(name));
            std::fs::rename(&own, &moved).and_then(|()| std::fs::create_dir(&own)).expect("the path is free");
            let cause = format!(
                "{} was deleted",
                if round == 1 { own.join("assignment") } else { own.clone() }.display()
            );
            while !wait(hosts[0].health()).is_err_and(|error| error.to_string().contains(&cause)) {
                std::thread::sleep(Duration::from_millis(50));
            }
            assert_eq!(wait(hosts[0].shard("ann").command(1)), Ok(100 * round));

            let written = Vec::from_iter(std::fs::read_dir(&own).expect("it exists").flatten());
            assert!(written.is_empty(), "the host has written {written:?}");
            std::fs::rename(&moved, &own).expect("the other directory is empty");
            wait(hosts[0].ready()).expect("it runs");
        }
    });
}

#[test]
fn init_on_each_host_acts_before_the_start_and_makes_one_cluster() {
    run(|| {
        let root = tempfile::tempdir().expect("a directory");
        let addresses = [(); 3].map(|()| free_host());
        let builder = |at: usize| {
            let builder = Shards::<InMemory>::at(&addresses[at], root.path().join(at.to_string()));
            builder.cluster(&addresses).count(2).timeout(SCENARIO_TIMEOUT / 10)
        };

        for at in 0..3 {
            drop(builder(at).init().expect("it is empty"));
            let refusal = builder(at).init().map(drop).expect_err("it is initialized");
            assert!(refusal.to_string().contains("has the data of a host"), "{refusal}");
        }

        let hosts = [0, 1, 2].map(|at| wait(builder(at).start()).expect("it starts"));
        for (host, balance) in hosts.iter().zip([100, 200, 300]) {
            wait(host.ready()).expect("it runs");
            assert_eq!(wait(host.shard("ann").command(1)), Ok(balance));
        }
    });
}

#[test]
fn invalid_settings_are_refused_before_anything_is_written() {
    let root = tempfile::tempdir().expect("a directory");
    let at = |address| Shards::<InMemory>::at(address, root.path().join("data"));

    for (builder, remedy) in [
        (at("127.0.0.1:7000"), "set `count`"),
        (at("127.0.0.1:7000").count(65), "from 1 to 64"),
        (at("127.0.0.1:65530").count(12), "a port from 1 to 65523"),
        (at("127.0.0.1:7000").count(12).cluster(["127.0.0.1:7012"]), "more than 12 apart"),
        (at("127.0.0.1:7000").count(12).memory(100 << 20), "need 168 MiB"),
    ] {
        let refusal = wait(builder.start()).expect_err(remedy);
        assert!(refusal.to_string().contains(remedy), "{refusal}");
    }
    assert!(!root.path().join("data").exists());
}
