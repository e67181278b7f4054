//! Three hosts with two shards, and a backup of all shards.

use std::collections::BTreeMap;
use std::fs::File;
use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use quorate_node::backup::open_blocks;
use quorate_node::shards::{ShardsBuilder, offline};
use quorate_tokio::{Replay, Shards, Tokio};

use crate::history::{self, InMemory, Steps};
use crate::locks::{SNAPSHOT_ENTRIES, log_after_snapshot};
use crate::replica::with_few_keys;
use crate::{Result, Site, TIMEOUT};

const HOSTS: usize = 3;
const SHARDS: usize = 2;

type Builder = ShardsBuilder<InMemory, Tokio>;

#[derive(serde::Serialize, serde::Deserialize)]
struct Acknowledged {
    /// The shard of some keys.
    placement: BTreeMap<String, usize>,
    shards: [history::Acknowledged; SHARDS],
}

pub async fn write(site: &Site) -> Result {
    let mut shards: [history::Acknowledged; SHARDS] = Default::default();

    let hosts = start(site, |number, host| {
        let host = host.max_version(1).replicas(|it| with_few_keys(it).snapshot_entries(SNAPSHOT_ENTRIES));
        Ok(if number == 0 { host.init()? } else { host })
    })
    .await?;
    for (shard, client) in shards.iter_mut().zip(hosts[0].shards()) {
        shard.write_first_run(client).await?;
    }
    stop(hosts).await?;

    // A client repeats the command that the full table refuses, until its timeout.
    let hosts =
        start(site, |_, host| Ok(host.timeout(Duration::from_secs(5)).replicas(with_few_keys))).await?;
    for (shard, client) in shards.iter_mut().zip(hosts[0].shards()) {
        shard.begin_second_run(client).await?;
        shard.end_second_run(client).await?;
    }
    site.quorate(&["backup", "backup", "--connect", &site.address(0)]).await?;

    site.pack(&Acknowledged { placement: placement(&hosts[0]), shards })
}

pub async fn check(site: &Site) -> Result {
    for shard in 0..SHARDS {
        log_after_snapshot(&site.data(0).join(format!("shard-{shard}")))?;
    }

    let mut acknowledged = site.acknowledged()?;
    check_replays(site, &acknowledged)?;
    for _ in 0..2 {
        check_run(site, &mut acknowledged).await?;
    }

    let hosts = start(site, |_, host| Ok(host)).await?;
    hosts[0].finish_upgrade().await?;
    for (shard, client) in acknowledged.shards.iter_mut().zip(hosts[1].shards()) {
        shard.check_upgraded(client).await?;
    }
    stop(hosts).await?;

    site.lose_disks(HOSTS)?;
    let mut blocks = open_blocks(File::open(site.backup())?, None)?;
    let header = blocks.read_header()?;
    let now = SystemTime::UNIX_EPOCH.elapsed()?;
    offline::restore(&site.backup(), &header, blocks, &site.address(0), &site.data(0), now)?;
    check_run(site, &mut site.acknowledged()?).await
}

/// Replays each shard from the backup and from the hosts.
fn check_replays(site: &Site, acknowledged: &Acknowledged) -> Result {
    for (number, shard) in acknowledged.shards.iter().enumerate() {
        let name = format!("InMemory, shard {number} of {SHARDS}");
        shard.check_replay(Replay::<InMemory>::open_with(site.backup(), Some(&name), None)?)?;

        let open = |host| Replay::<InMemory>::open(site.data(host).join(format!("shard-{number}")));
        assert!(shard.check_replay(open(0)?)? > 0);
        for host in 1..HOSTS {
            assert!(open(0)?.first_difference(&mut open(host)?)?.is_none());
        }
    }

    for (whole, advice) in [(site.data(0), "`shard-N`"), (site.backup(), "InMemory, shard 1 of 2")] {
        let error = Replay::<InMemory>::open(whole).expect_err("it has several shards").to_string();
        assert!(error.contains(advice), "{error}");
    }
    Ok(())
}

async fn check_run(site: &Site, acknowledged: &mut Acknowledged) -> Result {
    let hosts = start(site, |_, host| Ok(host)).await?;
    assert_eq!(placement(&hosts[1]), acknowledged.placement);
    for (shard, client) in acknowledged.shards.iter_mut().zip(hosts[1].shards()) {
        shard.check(client).await?;
    }
    stop(hosts).await
}

fn placement(host: &Shards<InMemory>) -> BTreeMap<String, usize> {
    (0..32).map(|length| "key".repeat(length)).map(|key| (key.clone(), host.shard_of(key))).collect()
}

async fn start(
    site: &Site,
    configure: impl Fn(usize, Builder) -> Result<Builder>,
) -> Result<Vec<Shards<InMemory>>> {
    let mut hosts = Vec::new();
    for number in 0..HOSTS {
        let host = Shards::at(site.address(number), site.data(number)).cluster(site.addresses(HOSTS));
        let host = host.count(SHARDS).timeout(TIMEOUT).serve_query::<Steps>();
        hosts.push(configure(number, host)?.start().await?);
    }
    try_join_all(hosts.iter().map(|host| host.ready())).await?;
    Ok(hosts)
}

async fn stop(hosts: Vec<Shards<InMemory>>) -> Result {
    try_join_all(hosts.iter().map(|host| host.shutdown())).await?;
    Ok(())
}
