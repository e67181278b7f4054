//! Values that cannot be encoded, commands that are refused, and rows that are damaged.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::cluster::Leadership;
use quorate::{CommandIndex, EntryMeta, Event, State, Timestamp};
use quorate_tokio::redb::{MAX_ROW_BYTES, Redb, RedbState, Result, Table, Transaction, View};
use quorate_tokio::replica::DamagedState;
use quorate_tokio::{Change, Client, Error, ErrorKind, Json, Query, Refusal, Replica, StateMachine};
use serde::{Deserialize, Serialize};

use crate::bad_input::assert_says;
use crate::nodes::{Hosts, TIMEOUT, kill, ready, status_where, within};

/// Without a coupon, a stock of 0 and the shelf 0 decode as a stock of 1 and no shelf.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Item {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    coupon: Option<u8>,
    stock: u8,
    shelf: Option<u8>,
}

const ITEM: Item = Item { coupon: None, stock: 0, shelf: Some(0) };

#[derive(Debug, Default, Serialize, Deserialize)]
struct Shop {
    sales: u32,
    documents: Vec<serde_json::Value>,
    #[serde(skip)]
    events: Vec<Event>,
}

impl State for Shop {
    /// A document to keep.
    type Command = Option<Json>;
    type Reply = Item;

    fn apply(&mut self, _: EntryMeta, document: &Option<Json>) -> Item {
        self.sales += 1;
        self.documents.extend(document.as_deref().cloned());
        self.events.push(Event::new("sold", &ITEM));
        self.events.push(Event::new("sold", &Json(ITEM)));
        ITEM
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

#[derive(Serialize, Deserialize)]
struct Echo(Item);

impl Query<Shop> for Echo {
    type Reply = Item;

    fn run(self, _: &Shop, _: Timestamp) -> Result<Item> {
        Ok(Item { coupon: None, ..self.0 })
    }
}

/// Waits until the health of a node is as expected, and returns it.
async fn health_where<S: StateMachine>(
    node: &Replica<S>,
    holds: impl Fn(&Result<(), Error>) -> bool,
) -> Result<(), Error> {
    within(async {
        loop {
            let health = node.health().await.map(drop);
            if holds(&health) {
                return health;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
}

#[tokio::test]
async fn reply_query_and_event_that_would_change_are_errors() -> Result<()> {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Shop>(0).alone().serve_query::<Echo>()).await;
    let client = Client::<Shop>::of([&hosts.addresses[0]]).timeout(TIMEOUT).connect().await?;
    let mut sold = client.watch::<Json<Item>>("sold", client.index().await?);

    for _ in 0..2 {
        let reply = client.command_with_key("sale", None).await;
        assert!(reply.as_ref().is_err_and(Error::may_have_taken_effect));
        assert_says(reply, ErrorKind::Encoding, "the command took effect, but its reply cannot be encoded");
    }
    assert_eq!(node.read(|shop| shop.sales).await?, 1);

    assert_says(client.query(Echo(ITEM)).await, ErrorKind::Encoding, "values::Echo");
    assert_says(
        client.query(Echo(Item { coupon: Some(5), ..ITEM })).await,
        ErrorKind::Encoding,
        "values::Item",
    );

    assert_says(within(sold.next()).await, ErrorKind::Encoding, "values::Item");
    assert_eq!(within(sold.next()).await?.value, Json(ITEM));
    Ok(())
}

#[tokio::test]
async fn state_that_cannot_be_stored_fails_health_without_a_snapshot() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Shop>(0).alone().timeout(Duration::from_secs(1))).await;
    within(async { while node.command(Some(Json(3.into()))).await.is_err() {} }).await;

    let health = health_where(&node, |it| it.as_ref().is_err_and(|it| it.kind() != ErrorKind::Unavailable));
    assert_says(health.await, ErrorKind::Encoding, "values::Shop");
}

#[tokio::test]
async fn command_type_without_any_valid_value_is_refused_at_the_start() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Documents;

    impl State for Documents {
        type Command = serde_json::Value;
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, _: &serde_json::Value) {}
    }

    let hosts = Hosts::new();
    assert_says(hosts.unlisted::<Documents>(0).alone().start().await, ErrorKind::Encoding, "`Json<T>`");
}

const TEXTS: Table<u8, String> = Table::new("texts");
const ITEMS: Table<(), Item> = Table::new("items");
/// While it has a row, each tick writes, and is then refused.
const JAM: Table<(), ()> = Table::new("jam");

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Edit {
    Append(u8, String),
    /// Writes a row and emits an event before each of these fails.
    Overflow,
    Unencodable,
    Refuse,
    /// Is refused with the index of its entry as the reason.
    RefuseWithIndex,
    Jam(bool),
}

struct Notes;

impl RedbState for Notes {
    type Command = Edit;
    type Reply = ();

    fn apply(write: &Transaction, entry: EntryMeta, edit: &Edit) -> Result<()> {
        let begin = || {
            write.emit("text", &"trace");
            write.insert(TEXTS, &0, &"trace".into())
        };
        match edit {
            Edit::Append(key, more) => {
                write.emit("text", more);
                write.insert(TEXTS, key, &(write.get(TEXTS, key)?.unwrap_or_default() + more))
            }
            Edit::Overflow => begin().and_then(|()| write.insert(TEXTS, &1, &"x".repeat(MAX_ROW_BYTES))),
            Edit::Unencodable => begin().and_then(|()| write.insert(ITEMS, &(), &ITEM)),
            Edit::Refuse => begin().and(Err(Refusal::new(&"the shop is closed").into())),
            Edit::RefuseWithIndex => Err(Refusal::new(&entry.index.get()).into()),
            Edit::Jam(true) => write.insert(JAM, &(), &()),
            Edit::Jam(false) => write.remove(JAM, &()).map(drop),
        }
    }

    fn deadline(view: &View) -> Result<Option<Timestamp>> {
        Ok(view.get(JAM, &())?.map(|()| Timestamp::default()))
    }

    fn tick(write: &Transaction, _: EntryMeta) -> Result<()> {
        write.emit("tick", &());
        if write.get(JAM, &())?.is_none() {
            return Ok(());
        }
        write.insert(TEXTS, &0, &"trace".into())?;
        write.insert(ITEMS, &(), &ITEM)
    }
}

#[derive(Serialize, Deserialize)]
struct Text(u8);

impl Query<Redb<Notes>> for Text {
    type Reply = Option<String>;

    /// Hides errors, as a careless program does.
    fn run(self, notes: &Redb<Notes>, _: Timestamp) -> Result<Option<String>> {
        Ok(notes.view().get(TEXTS, &self.0).unwrap_or_default())
    }
}

#[tokio::test]
async fn refused_command_leaves_no_trace_and_stops_no_node() -> Result<()> {
    let hosts = Hosts::new();
    let other = Hosts::new();
    let nodes = hosts.three_with::<Redb<Notes>>(|node| node.serve_query::<Text>()).await;
    let client = Client::<Redb<Notes>>::of(&hosts.addresses[..3]).timeout(TIMEOUT).connect().await?;
    let mut texts = client.watch::<String>("text", client.index().await?);
    let mut changes = nodes[0].changes();

    for (edit, kind, text) in [
        (Edit::Overflow, ErrorKind::Refused, "split it"),
        (Edit::Unencodable, ErrorKind::Encoding, "values::Item"),
        (Edit::Refuse, ErrorKind::Refused, "the shop is closed"),
    ] {
        let first = nodes[0].command_with_key(text, edit.clone()).await;
        assert!(first.as_ref().is_err_and(|error| !error.may_have_taken_effect()), "{first:?}");
        assert_eq!(nodes[1].command_with_key(text, edit).await, first);
        assert_says(first, kind, text);
    }

    let milk = Edit::Append(1, "milk".into());
    client.command(milk.clone()).await?;
    assert_eq!(within(texts.next()).await?.value, "milk");
    assert!(matches!(within(changes.next()).await, Some(Change::Applied { command, .. }) if command == milk));
    assert_eq!(client.query(Text(0)).await?, None);
    for node in &nodes {
        assert_eq!(node.query(Text(1)).await?.as_deref(), Some("milk"));
    }

    for node in nodes {
        kill(node).await;
    }
    let recovered = ready(other.unlisted::<Redb<Notes>>(0).recover([hosts.directory(0)])?).await;
    assert_eq!(recovered.view().await?.first(TEXTS)?, Some((1, "milk".into())));
    Ok(())
}

#[tokio::test]
async fn refused_command_keeps_the_events_of_its_tick() -> Result<()> {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Redb<Notes>>(0).alone()).await;
    let index: u64 =
        node.command(Edit::RefuseWithIndex).await.expect_err("it is refused").to_string().parse()?;

    let mut ticks = node.watch::<()>("tick", CommandIndex::new(index - 1));
    assert_eq!(within(ticks.next()).await?.index.get(), index);
    Ok(())
}

#[tokio::test]
async fn refused_tick_fails_health_and_no_command() -> Result<()> {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Redb<Notes>>(0).alone()).await;
    node.command(Edit::Jam(true)).await?;
    assert_says(health_where(&node, Result::is_err).await, ErrorKind::Refused, "timers do not run");

    node.command(Edit::Jam(false)).await?;
    node.command(Edit::Append(1, "milk".into())).await?;
    health_where(&node, Result::is_ok).await?;
    assert_eq!(node.query(Text(0)).await?, None);
    Ok(())
}

fn state_file(directory: &Path) -> PathBuf {
    let entries = std::fs::read_dir(directory).expect("it exists").flatten();
    entries.map(|entry| entry.path().join("state.redb")).find(|file| file.exists()).expect("it has a state")
}

/// Flips a bit of the text "pay 1000" in the file of a node that has stopped.
fn flip_bit(directory: &Path) -> Result<()> {
    let file = state_file(directory);
    let mut bytes = std::fs::read(&file)?;
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(b"pay 1000") {
            bytes[at + 4] = b'9';
        }
    }
    Ok(std::fs::write(file, bytes)?)
}

#[derive(Clone, Copy, Debug)]
enum Finder {
    View,
    Query,
    Command,
    Backup,
    Start,
}

#[tokio::test]
async fn damaged_state_is_replaced_whoever_finds_the_damage() -> Result<()> {
    let hosts = Hosts::new();
    let mut nodes = hosts.three::<Redb<Notes>>().await;
    nodes[0].command(Edit::Append(1, "pay 1000".into())).await?;

    for finder in [Finder::View, Finder::Query, Finder::Command, Finder::Backup, Finder::Start] {
        let id = nodes[0].status().id;
        nodes[0].shutdown().await?;
        match finder {
            Finder::Start => std::fs::write(state_file(&hosts.directory(0)), [7; 8192])?,
            Finder::View | Finder::Query | Finder::Command | Finder::Backup => flip_bit(&hosts.directory(0))?,
        }
        nodes[0] = ready(hosts.builder(0)).await;

        let node = &nodes[0];
        match finder {
            Finder::View => {
                assert!(node.view().await?.get(TEXTS, &1).is_err_and(|it| it.is::<DamagedState>()))
            }
            Finder::Query => assert_says(node.query(Text(1)).await, ErrorKind::Unavailable, "is damaged"),
            Finder::Command => nodes[1].command(Edit::Append(1, String::new())).await?,
            Finder::Backup => {
                let backup = node.backup(hosts.root.path().join("backup"), None).await;
                assert_says(backup, ErrorKind::Setup, "is damaged");
            }
            Finder::Start => {}
        }

        health_where(node, Result::is_ok).await?;
        assert_eq!(node.query(Text(1)).await?.as_deref(), Some("pay 1000"), "{finder:?}");
        assert_eq!(node.status().id, id);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn leader_with_a_damaged_state_gets_a_copy_from_its_successor() -> Result<()> {
    let hosts = Hosts::new();
    let mut nodes = hosts.three::<Redb<Notes>>().await;
    nodes[0].command(Edit::Append(1, "pay 1000".into())).await?;
    nodes[0].shutdown().await?;
    flip_bit(&hosts.directory(0))?;
    nodes[0] = ready(hosts.builder(0)).await;
    nodes[0].set_leadership(&hosts.addresses[0], Leadership::Preferred).await?;
    status_where(&nodes[0], |status| status.is_leader).await;

    assert_says(nodes[0].query(Text(1)).await, ErrorKind::Unavailable, "is damaged");
    health_where(&nodes[0], Result::is_ok).await?;
    assert_eq!(nodes[0].query(Text(1)).await?.as_deref(), Some("pay 1000"));
    Ok(())
}

#[tokio::test]
async fn damaged_state_is_kept_while_no_peer_has_a_copy() -> Result<()> {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Redb<Notes>>(0).alone()).await;
    node.command(Edit::Append(1, "pay 1000".into())).await?;
    node.command(Edit::Append(2, "intact".into())).await?;
    node.shutdown().await?;
    flip_bit(&hosts.directory(0))?;

    let node = ready(hosts.unlisted::<Redb<Notes>>(0)).await;
    assert_says(node.query(Text(1)).await, ErrorKind::Unavailable, "is damaged");
    assert_says(node.health().await, ErrorKind::Unavailable, "restore a backup");
    node.shutdown().await?;

    let node = ready(hosts.unlisted::<Redb<Notes>>(0)).await;
    assert_eq!(node.query(Text(2)).await?.as_deref(), Some("intact"));
    Ok(())
}
