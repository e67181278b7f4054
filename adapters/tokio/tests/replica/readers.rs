//! Readers that name another type than the writer has used, and values that JSON cannot keep.

use std::time::Duration;

use quorate::cluster::Level;
use quorate::{EntryMeta, Event, State, Timestamp, WallTime};
use quorate_tokio::redb::{Redb, RedbState, Result, Table, Transaction};
use quorate_tokio::sagas::{Queue, Saga};
use quorate_tokio::{Client, Error, ErrorKind, Json, Query, Replica};
use serde::{Deserialize, Serialize};

use crate::nodes::{Hosts, TIMEOUT, ready, within};

/// JSON cannot keep `Some(None)`.
type Limit = Json<Option<Option<u8>>>;
const LOST: Limit = Json(Some(None));

fn assert_is_encoding<T: std::fmt::Debug>(result: Result<T, Error>, text: &str) {
    let error = result.expect_err(text);
    assert!(error.kind() == ErrorKind::Encoding && error.to_string().contains(text), "{error:?}");
}

/// Each command takes the limit out of its outer option, which `apply` then puts around it again.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Quota {
    limit: Limit,
    #[serde(skip)]
    events: Vec<Event>,
}

impl State for Quota {
    type Command = Limit;
    type Reply = Limit;

    fn apply(&mut self, _: EntryMeta, limit: &Limit) -> Limit {
        self.limit = Json(Some(limit.flatten()));
        self.events.extend([Event::new("limit", &self.limit), Event::new("count", &1_u32)]);
        self.limit
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

/// Declares a query that is registered as "Double".
macro_rules! double {
    ($name:ident: $argument:ty => $reply:ty) => {
        #[derive(Serialize, Deserialize)]
        struct $name($argument);

        impl Query<Quota> for $name {
            type Reply = $reply;

            fn run(self, _: &Quota, _: Timestamp) -> Result<$reply> {
                Ok(<$reply>::try_from(2 * i64::from(self.0))?)
            }

            fn name() -> &'static str {
                "Double"
            }
        }
    };
}

double!(Double: u32 => u32);
double!(Wider: u16 => u64);
double!(SignedArgument: i32 => u32);
double!(SignedReply: u32 => i32);

#[tokio::test]
async fn other_type_of_the_same_release_is_an_error() -> Result<()> {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Quota>(0).alone().serve_query::<Double>()).await;
    let client = Client::<Quota>::of(&hosts.addresses[..1]).timeout(TIMEOUT).connect().await?;
    let start = client.index().await?;
    node.command(Json(Some(Some(5)))).await?;

    assert_eq!(client.query(Wider(4)).await?, 8);
    assert_is_encoding(client.query(SignedArgument(4)).await, "the query was written as another type");
    assert_is_encoding(client.query(SignedReply(4)).await, "another type than `i32`");

    assert_eq!(within(client.watch::<u64>("count", start).next()).await?.value, 1);
    assert_is_encoding(within(client.watch::<i32>("count", start).next()).await, "`i32`");
    assert_is_encoding(within(node.watch::<i32>("count", start).next()).await, "`i32`");

    node.announce(&1_u32)?;
    assert_is_encoding(within(client.connection().announcement::<i32>()).await, "the announcement");
    Ok(())
}

#[tokio::test]
async fn client_with_another_clock_in_its_replies_is_refused() -> Result<()> {
    macro_rules! clock {
        ($name:ident, $version:literal, $field:ident: $type:ty) => {
            #[derive(Debug, Default, Serialize, Deserialize)]
            struct $name;

            impl State for $name {
                const VERSION: u8 = $version;
                type Command = u8;
                type Reply = $type;

                fn apply(&mut self, entry: EntryMeta, _: &u8) -> $type {
                    entry.$field
                }
            }
        };
    }
    clock!(First, 1, time: Timestamp);
    clock!(Second, 2, wall_time: WallTime);

    let hosts = Hosts::new();
    let _node = ready(hosts.unlisted::<First>(0).alone().serve_clients()).await;
    let client = Client::<Second>::of(&hosts.addresses[..1]).name("First").timeout(TIMEOUT).connect().await;
    assert!(client.is_err_and(|error| error.to_string().contains("from Timestamp to WallTime")));
    Ok(())
}

#[tokio::test]
async fn loss_in_json_fails_its_call_and_no_snapshot() -> Result<()> {
    let hosts = Hosts::new();
    let node =
        ready(hosts.unlisted::<Quota>(0).alone().serve_clients().timeout(Duration::from_secs(5))).await;
    let client = Client::<Quota>::of(&hosts.addresses[..1]).timeout(TIMEOUT).connect().await?;
    let mut limits = node.watch::<Limit>("limit", client.index().await?);

    assert_is_encoding(node.command(LOST).await, "the command cannot be encoded");
    assert_is_encoding(client.command(Json(None)).await, "took effect, but its reply cannot be encoded");
    assert_is_encoding(within(limits.next()).await, "another value");

    within(async {
        while !node.health().await.is_err_and(|error| error.kind() == ErrorKind::Encoding) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_is_encoding(node.health().await, "JSON cannot keep it");
    node.backup(hosts.root.path().join("backup"), None).await?;
    assert_eq!(node.command(Json(Some(Some(5)))).await?, Json(Some(Some(5))));
    Ok(())
}

const LIMITS: Table<u8, Limit> = Table::new("limits");

/// Each command writes a row that JSON cannot keep.
struct Limits;

impl RedbState for Limits {
    type Command = u8;
    type Reply = ();

    fn apply(write: &Transaction, _: EntryMeta, key: &u8) -> Result<()> {
        write.insert(LIMITS, key, &LOST)
    }
}

#[tokio::test]
async fn row_with_a_loss_in_json_is_refused_from_level_1_on() -> Result<()> {
    async fn rows(node: &Replica<Redb<Limits>>) -> Result<Vec<(u8, Limit)>> {
        node.view().await?.range(LIMITS, ..).collect()
    }

    let hosts = Hosts::new();
    let old = ready(hosts.unlisted::<Redb<Limits>>(0).max_level(Level::FIRST).init()?).await;
    old.command(1).await?;
    old.shutdown().await?;

    let new = ready(hosts.unlisted::<Redb<Limits>>(0)).await;
    new.command(2).await?;
    new.finish_upgrade().await?;
    assert_is_encoding(new.command(3).await, "a row of \"limits\" cannot be encoded");

    let joiner = ready(hosts.unlisted::<Redb<Limits>>(1).cluster(&hosts.addresses[..1])).await;
    for node in [&new, &joiner] {
        assert_eq!(rows(node).await?, [(1, Json(None)), (2, Json(None))]);
    }
    Ok(())
}

#[tokio::test]
async fn saga_keeps_its_name_across_the_level_and_checks_its_types() -> Result<()> {
    const SEATS: Queue<u32, u32> = Queue::new("seats");
    const SIGNED: Queue<i32, i32> = Queue::new("seats");
    let trip = |seats| Saga::default().step(SEATS, seats);

    let hosts = Hosts::new();
    let old = hosts.sagas(0).max_level(Level::FIRST).init()?.start().await?;
    old.start("early", trip(1)).await?;
    old.shutdown().await?;

    let node = hosts.sagas(0).start().await?;
    node.finish_upgrade().await?;
    node.start("early", trip(1)).await?;
    assert!(node.start("early", trip(2)).await.is_err());
    node.start("late", trip(4)).await?;
    assert_eq!(node.progress("late").await?.expect("it runs").steps[0].step.payload, [4][..]);
    node.start("signed", Saga::default().step(SIGNED, 4)).await?;
    tokio::spawn(node.work(SEATS, async |task| Ok(task.payload), async |_, _| Ok(())));

    assert_eq!(within(node.ended("early")).await?.results(SEATS)?, [1]);
    let late = within(node.ended("late")).await?;
    assert_eq!(late.results(SEATS)?, [4]);
    assert!(late.results(SIGNED).is_err());

    let step = within(async {
        loop {
            let step = node.progress("signed").await?.expect("it is kept").steps.remove(0);
            if step.error.is_some() || step.result.is_some() {
                return Result::<_>::Ok(step);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    assert!(step.await?.error.is_some_and(|text| text.starts_with(b"the step has other types")));
    Ok(())
}
