//! A recovery that the command line has prepared, and that skips one command.

use std::fs;

use crate::history::{Acknowledged, Call, Command, InMemory};
use crate::locks::log_after_snapshot;
use crate::replica::{begin_second_run, builder, check_run};
use crate::{Result, Site};

pub async fn write(site: &Site) -> Result {
    let (node, mut acknowledged) = begin_second_run::<InMemory>(site).await?;
    acknowledged.end_second_run(&node).await?;
    let (skipped, _) = node.command(Command::Note("skipped".into())).await?;
    acknowledged.end(&node).await?;
    node.shutdown().await?;

    let mut commands = log_after_snapshot(&site.data(0))?.into_iter().flat_map(|entry| entry.commands);
    let name = commands.find(|command| command.index.get() == skipped).ok_or("the log lacks a command")?.name;
    fs::rename(site.data(0), site.path("survivor"))?;
    site.quorate(&["recover", "--from=survivor", "--data=node-0", "--accept-data-loss", "--skip", &name])
        .await?;
    fs::remove_dir_all(site.path("survivor"))?;

    acknowledged.steps.retain(|step| step.index != skipped || !matches!(step.call, Call::Apply(_)));
    site.pack(&acknowledged)
}

pub async fn check(site: &Site) -> Result {
    assert!(site.data(0).join("pending-recovery/plan").exists());

    let mut acknowledged: Acknowledged = site.acknowledged()?;
    for _ in 0..2 {
        check_run(builder::<InMemory>(site), &mut acknowledged).await?;
    }
    Ok(())
}
