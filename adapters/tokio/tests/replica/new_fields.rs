//! Releases that add a field with `Since` to a type in their state, their commands, replies and events.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_tokio::redb::{AnyTable, Redb, RedbState, Result, Table, Transaction};
use quorate_tokio::{Client, EntryMeta, ErrorKind, Event, Replica, ReplicaBuilder, Since, State};
use quorate_tokio::{Replay, Shards, StateMachine, Tokio};
use serde::{Deserialize, Serialize};

use crate::nodes::{Hosts, TIMEOUT, kill, ready, within};

/// Declares one release of a scheduler, in memory and in redb. `Retry` changes a job in all versions.
macro_rules! release {
    ($module:ident = $version:literal { $($added:tt)* } $retry:expr) => {
        #[allow(dead_code, clippy::needless_update, reason = "that depends on the release")]
        mod $module {
            use super::*;

            #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
            pub struct Job {
                pub tenant: String,
                $($added)*
                pub due: u64,
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub enum Command {
                Submit(u8, Job),
                Retry(u8),
                Get(u8),
            }

            const RETRY: fn(&mut Job) = $retry;

            pub fn job() -> Job {
                Job { tenant: "a".into(), due: 300, ..Job::default() }
            }

            #[derive(Debug, Default, Serialize, Deserialize)]
            pub struct InMemory {
                jobs: BTreeMap<u8, Job>,
                #[serde(skip)]
                events: Vec<Event>,
            }

            impl State for InMemory {
                const VERSION: u8 = $version;
                type Command = Command;
                type Reply = Option<Job>;

                fn apply(&mut self, _: EntryMeta, command: &Command) -> Option<Job> {
                    match command {
                        Command::Submit(id, job) => {
                            self.events.push(Event::new("jobs", job));
                            self.jobs.insert(*id, job.clone())
                        }
                        Command::Retry(id) => self.jobs.get_mut(id).map(RETRY).and(None),
                        Command::Get(id) => self.jobs.get(id).cloned(),
                    }
                }

                fn take_events(&mut self) -> Vec<Event> {
                    std::mem::take(&mut self.events)
                }
            }

            const JOBS: Table<u8, Job> = Table::new("jobs");

            pub struct Tables;
            pub type OnDisk = Redb<Tables>;

            impl RedbState for Tables {
                const VERSION: u8 = $version;
                const TABLES: &[&dyn AnyTable] = &[&JOBS];
                type Command = Command;
                type Reply = Option<Job>;

                fn apply(write: &Transaction, _: EntryMeta, command: &Command) -> Result<Option<Job>> {
                    match command {
                        Command::Submit(id, job) => {
                            write.emit("jobs", job);
                            write.insert(JOBS, id, job).map(|()| None)
                        }
                        Command::Retry(id) => {
                            let mut job = write.get(JOBS, id)?.unwrap_or_default();
                            RETRY(&mut job);
                            write.insert(JOBS, id, &job).map(|()| None)
                        }
                        Command::Get(id) => write.get(JOBS, id),
                    }
                }
            }
        }
    };
}

release!(one = 1 {} |_| {});
release!(two = 2 { #[serde(with = "Since::<2>")] pub attempts: u32, } |job| job.attempts += 1);
release!(three = 3 {
    #[serde(with = "Since::<3>")] pub labels: Vec<String>,
    #[serde(with = "Since::<2>")] pub attempts: u32,
} |job| job.attempts += 1);
release!(other_two = 2 { #[serde(with = "Since::<2>")] pub priority: i8, } |_| {});
release!(unmarked = 2 { pub attempts: u32, } |_| {});
release!(unraised = 1 { #[serde(with = "Since::<2>")] pub attempts: u32, } |_| {});

fn node<S: StateMachine>(hosts: &Hosts, at: usize) -> ReplicaBuilder<S, Tokio> {
    hosts.unlisted(at).name("jobs").serve_clients().election_timeout(Duration::from_millis(100))
}

async fn member<S: StateMachine>(hosts: &Hosts, at: usize) -> Replica<S> {
    ready(node(hosts, at).cluster(&hosts.addresses[..1])).await
}

async fn client<S: StateMachine>(hosts: &Hosts, at: usize) -> Result<Client<S>> {
    Ok(Client::of([hosts.addresses[at].clone()]).name("jobs").timeout(TIMEOUT).connect().await?)
}

async fn refusal<S: StateMachine>(hosts: &Hosts) -> String {
    match node::<S>(hosts, 0).start().await {
        Ok(node) => {
            let error = within(node.ready()).await.expect_err("the types differ");
            within(node.closed()).await;
            error.to_string()
        }
        Err(error) => error.to_string(),
    }
}

/// The same claims for both kinds of state.
macro_rules! claims {
    ($module:ident: $state:ident) => {
        mod $module {
            use super::*;

            /// A stopped cluster of one node of the first release, with job 1.
            async fn first_release(hosts: &Hosts) -> Result<()> {
                let old = ready(node::<one::$state>(hosts, 0).init()?).await;
                old.command(one::Command::Submit(1, one::job())).await?;
                Ok(old.shutdown().await?)
            }

            #[tokio::test]
            async fn releases_share_a_cluster_until_the_upgrade_is_finished() -> Result<()> {
                use two::Command::{Get, Retry, Submit};
                let hosts = Hosts::new();
                let tried = two::Job { attempts: 4, ..two::job() };
                first_release(&hosts).await?;
                let old = ready(node::<one::$state>(&hosts, 0)).await;
                let new = member::<two::$state>(&hosts, 1).await;

                // Each release is the client of the other one.
                let old_client = client::<one::$state>(&hosts, 1).await?;
                let new_client = client::<two::$state>(&hosts, 0).await?;
                let mut events = old_client.watch::<one::Job>("jobs", old_client.index().await?);
                new.command_with_key("key", Submit(2, two::job())).await?;
                assert_eq!(within(events.next()).await?.value, one::job());
                assert_eq!(old_client.command(one::Command::Get(2)).await?, Some(one::job()));
                assert_eq!(new_client.command(Get(2)).await?, Some(two::job()));

                for early in [
                    new.command(Submit(3, tried.clone())).await,
                    new_client.command(Submit(3, tried.clone())).await,
                ] {
                    assert_eq!(early.map_err(|error| error.kind()), Err(ErrorKind::Outdated));
                }

                // Only one node counts this attempt. It does not outlast the upgrade.
                new.command(Retry(1)).await?;
                old.shutdown().await?;
                let upgraded = ready(node::<two::$state>(&hosts, 0)).await;
                within(upgraded.finish_upgrade()).await?;
                assert_eq!(new.command(Get(1)).await?, Some(two::job()));

                assert_eq!(new.command_with_key("key", Submit(2, two::job())).await?, None);
                let client = client::<two::$state>(&hosts, 1).await?;
                client.command(Submit(3, tried)).await?;
                client.command(Retry(3)).await?;
                assert_eq!(client.command(Get(3)).await?.map(|job| job.attempts), Some(5));
                Ok(())
            }

            #[tokio::test]
            async fn data_of_three_versions_pass_through_a_restart_and_a_backup() -> Result<()> {
                let hosts = Hosts::new();
                let backup = hosts.root.path().join("backup");
                first_release(&hosts).await?;

                let second = ready(node::<two::$state>(&hosts, 0)).await;
                second.finish_upgrade().await?;
                second.command(two::Command::Submit(2, two::Job { attempts: 2, ..two::job() })).await?;
                second.shutdown().await?;

                let third = ready(node::<three::$state>(&hosts, 0)).await;
                third.finish_upgrade().await?;
                let labelled = three::Job { labels: vec!["x".into()], attempts: 3, ..three::job() };
                third.command(three::Command::Submit(3, labelled)).await?;
                third.backup(&backup, None).await?;
                third.shutdown().await?;

                let mut replay = Replay::<three::$state>::open_with(hosts.directory(0), Some("jobs"), None)?;
                while let Some(step) = replay.next()? {
                    if let Some(three::Command::Submit(id, job)) = step.command {
                        assert_eq!((job.attempts, job.due), ([0, 0, 2, 3][usize::from(id)], 300));
                    }
                }
                drop(replay);

                for builder in [node::<three::$state>(&hosts, 0), node(&hosts, 1).restore(&backup, None)?] {
                    let node = ready(builder).await;
                    for (id, expected) in [(1, (0, 0)), (2, (2, 0)), (3, (3, 1))] {
                        let job = node.command(three::Command::Get(id)).await?.expect("it was submitted");
                        assert_eq!(((job.attempts, job.labels.len()), job.due), (expected, 300));
                    }
                }
                Ok(())
            }

            #[tokio::test]
            async fn release_that_was_rolled_back_leaves_no_claim_on_its_field() -> Result<()> {
                let hosts = Hosts::new();
                first_release(&hosts).await?;

                let new = ready(node::<two::$state>(&hosts, 0).snapshot_entries(8)).await;
                for id in 2..40 {
                    new.command(two::Command::Submit(id, two::job())).await?;
                    new.command(two::Command::Retry(id)).await?;
                }
                new.shutdown().await?;

                let old = ready(node::<one::$state>(&hosts, 0)).await;
                assert_eq!(old.command(one::Command::Get(2)).await?, Some(one::job()));
                old.shutdown().await?;

                let other = ready(node::<other_two::$state>(&hosts, 0)).await;
                other.finish_upgrade().await?;
                let urgent = other_two::Job { priority: -1, ..other_two::job() };
                other.command(other_two::Command::Submit(1, urgent.clone())).await?;
                assert_eq!(other.command(other_two::Command::Get(1)).await?, Some(urgent));
                other.shutdown().await?;

                let changed = refusal::<two::$state>(&hosts).await;
                assert!(changed.contains("has changed from i8 to u32"), "{changed}");
                Ok(())
            }

            #[tokio::test]
            async fn missing_or_wrong_marker_is_refused_with_its_remedy() -> Result<()> {
                let hosts = Hosts::new();
                first_release(&hosts).await?;

                let added = refusal::<unmarked::$state>(&hosts).await;
                assert!(
                    added.contains(r#"attempts` was added; write `#[serde(with = "Since::<2>")]`"#),
                    "{added}"
                );
                assert!(!added.contains("delete"), "{added}");
                let early = refusal::<unraised::$state>(&hosts).await;
                assert!(early.contains("raise `VERSION` to 2"), "{early}");

                let new = ready(node::<two::$state>(&hosts, 0)).await;
                new.finish_upgrade().await?;
                new.command(two::Command::Retry(1)).await?;
                new.shutdown().await?;
                let removed = refusal::<unmarked::$state>(&hosts).await;
                assert!(removed.contains("attempts`") && removed.contains("Since::<2>"), "{removed}");
                Ok(())
            }
        }
    };
}

claims!(in_memory: InMemory);
claims!(on_disk: OnDisk);

#[tokio::test]
async fn host_of_shards_does_not_start_with_a_wrong_marker() {
    let hosts = Hosts::new();
    let addresses = ["127.0.0.1:16100", "127.0.0.1:16110", "127.0.0.1:16120"];
    let host = Shards::<unraised::InMemory>::at(addresses[0], hosts.directory(0)).cluster(addresses).count(1);

    let error = host.start().await.expect_err("no replica of a shard could start");
    assert!(error.to_string().contains("raise `VERSION` to 2"), "{error}");
}

#[tokio::test]
async fn log_gets_the_fields_of_only_one_of_two_builds_with_the_same_version() -> Result<()> {
    /// Sends a command that needs the upgrade as early as possible.
    async fn insist<S: StateMachine<Command: Clone>>(node: &Replica<S>, command: S::Command) {
        while node.command(command.clone()).await.is_err_and(|error| error.kind() == ErrorKind::Outdated) {}
    }

    async fn check_log<S: StateMachine>(hosts: &Hosts, at: usize, node: Replica<S>) -> Result<()> {
        kill(node).await;
        let mut replay = Replay::<S>::open_with(hosts.directory(at), Some("jobs"), None)?;
        while replay.next()?.is_some() {}
        Ok(())
    }

    let hosts = Hosts::new();
    ready(node::<one::InMemory>(&hosts, 0).init()?).await.shutdown().await?;
    // The rollback of one release has missed a node, and its successor adds another field.
    let missed = ready(node::<two::InMemory>(&hosts, 0)).await;
    let successor = member::<other_two::InMemory>(&hosts, 1).await;

    let upgrade = async {
        let _ = tokio::join!(
            insist(&missed, two::Command::Submit(1, two::Job { attempts: 300, ..two::job() })),
            insist(
                &successor,
                other_two::Command::Submit(2, other_two::Job { priority: -1, ..other_two::job() })
            ),
            missed.finish_upgrade(),
        );
        std::future::pending().await
    };
    let (stopped, reason) = within(async {
        tokio::select! {
            reason = missed.closed() => (0, reason),
            reason = successor.closed() => (1, reason),
            never = upgrade => never,
        }
    })
    .await;

    assert!(reason.to_string().contains("would misread"), "{reason}");
    if stopped == 0 { check_log(&hosts, 1, successor).await } else { check_log(&hosts, 0, missed).await }
}
