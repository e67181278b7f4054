//! A node on the library, whose state is a map of texts that only grow. The one argument is [`Settings`].
//!
//! The node passes each [`Request`] on to the library, and adds no retry of its own. Settings, requests and
//! replies are lines of JSON. With the variable `PANIC`, each command panics. With `REORDERED`, the fields of
//! a command have another order. With `FEW_KEYS`, commands have idempotency keys, and fill their table.
//!
//! The upgrade test also builds this file in the tree of the last release, so it may use only what that has.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate::exactly_once::KeyLimits;
use quorate::{EntryMeta, State, Timestamp};
use quorate_tokio::redb::{Redb, RedbState, Table, Transaction, View};
use quorate_tokio::{
    Client, ClientHandle, Error, LockGuard, Query, Replica, Shards, ShardsClient, StateError, StateMachine,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// Few enough that a node needs a snapshot after a fault of some seconds.
const SNAPSHOT_ENTRIES: usize = 64;
const TEXTS: Table<String, String> = Table::new("texts");
const DEADLINES: Table<String, Timestamp> = Table::new("deadlines");
/// An append to this key starts a timer, unless one runs. Its tick appends its own index to the same key.
const TIMER_KEY: &str = "timer";
const TIMER_DELAY: Duration = Duration::from_millis(20);
/// Each migration appends its version to this key.
const MIGRATIONS_KEY: &str = "migrations";

#[derive(Deserialize)]
struct Settings {
    listen: String,
    address: String,
    cluster: Vec<String>,
    data: PathBuf,
    tls: PathBuf,
    client_tls: PathBuf,
    version: u8,
    redb: bool,
    shards: Option<usize>,
    /// Runs only a client of `cluster`, and no node.
    #[serde(default)]
    client_only: bool,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Request {
    Append { key: String, text: String },
    Read { key: String },
    Acquire { key: String, ttl_ms: u64 },
    Lease,
    Release,
    UseClient,
    Ready,
    Remove { address: String },
    Shutdown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(remote = "Self")]
struct Append {
    key: String,
    text: String,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Append")]
struct Reordered {
    text: String,
    key: String,
}

impl Serialize for Append {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if is_set("REORDERED") { Reordered::serialize(self, to) } else { Self::serialize(self, to) }
    }
}

impl<'de> Deserialize<'de> for Append {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if is_set("REORDERED") { Reordered::deserialize(from) } else { Self::deserialize(from) }
    }
}

#[derive(Serialize, Deserialize)]
struct Read(String);

#[derive(Debug, Default, Serialize, Deserialize)]
struct InMemory {
    texts: BTreeMap<String, String>,
    deadline: Option<Timestamp>,
}

impl InMemory {
    fn append(&mut self, key: &str, text: &str) {
        self.texts.entry(key.into()).or_default().push_str(text);
    }
}

impl State for InMemory {
    const VERSION: u8 = 2;

    type Command = Append;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, Append { key, text }: &Append) {
        panic_if_defective();
        if key == TIMER_KEY && self.deadline.is_none() {
            self.deadline = Some(entry.time.after(TIMER_DELAY));
        }
        self.append(key, text);
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.deadline
    }

    fn tick(&mut self, entry: EntryMeta) {
        if self.deadline.take_if(|due| *due <= entry.time).is_some() {
            self.append(TIMER_KEY, &format!("{} ", entry.index.get()));
        }
    }

    fn migrate(&mut self, entry: EntryMeta) {
        self.append(MIGRATIONS_KEY, &format!("{} ", entry.version));
    }
}

impl Query<InMemory> for Read {
    type Reply = Option<String>;

    fn run(self, state: &InMemory, _: Timestamp) -> Result<Self::Reply, StateError> {
        Ok(state.texts.get(&self.0).cloned())
    }
}

struct OnDisk;

impl OnDisk {
    fn append(write: &Transaction, key: &str, text: &str) -> Result<(), StateError> {
        let key = key.into();
        let before = write.get(TEXTS, &key)?.unwrap_or_default();
        write.insert(TEXTS, &key, &(before + text))
    }
}

impl RedbState for OnDisk {
    const VERSION: u8 = 2;

    type Command = Append;
    type Reply = ();

    fn apply(write: &Transaction, entry: EntryMeta, Append { key, text }: &Append) -> Result<(), StateError> {
        panic_if_defective();
        if key == TIMER_KEY && write.get(DEADLINES, key)?.is_none() {
            write.insert(DEADLINES, key, &entry.time.after(TIMER_DELAY))?;
        }
        Self::append(write, key, text)
    }

    fn deadline(view: &View) -> Result<Option<Timestamp>, StateError> {
        view.get(DEADLINES, &TIMER_KEY.into())
    }

    fn tick(write: &Transaction, entry: EntryMeta) -> Result<(), StateError> {
        let key = TIMER_KEY.into();
        if write.get(DEADLINES, &key)?.is_some_and(|due| due <= entry.time) {
            write.remove(DEADLINES, &key)?;
            Self::append(write, TIMER_KEY, &format!("{} ", entry.index.get()))?;
        }
        Ok(())
    }

    fn migrate(write: &Transaction, entry: EntryMeta) -> Result<(), StateError> {
        Self::append(write, MIGRATIONS_KEY, &format!("{} ", entry.version))
    }
}

impl Query<Redb<OnDisk>> for Read {
    type Reply = Option<String>;

    fn run(self, state: &Redb<OnDisk>, _: Timestamp) -> Result<Self::Reply, StateError> {
        state.view().get(TEXTS, &self.0)
    }
}

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some()
}

fn key_limits() -> KeyLimits {
    let mut few = KeyLimits::default();
    few.retention = Duration::from_secs(1);
    few.table_bytes = 4 * KeyLimits::KEY_BYTES;
    if is_set("FEW_KEYS") { few } else { KeyLimits::default() }
}

fn panic_if_defective() {
    if let Ok(message) = std::env::var("PANIC") {
        panic!("{message}");
    }
}

#[derive(Default)]
struct Connection {
    /// Whether requests go through a [`Client`], which repeats them on other nodes. Shards always do.
    uses_client: bool,
    guard: Option<LockGuard>,
}

enum Node<S: StateMachine> {
    Replica(Replica<S>, Client<S>),
    Shards(Shards<S>),
    Client(Client<S>),
    ShardsClient(ShardsClient<S>),
}

impl<S> Node<S>
where
    S: StateMachine<Command = Append, Reply = ()>,
    Read: Query<S, Reply = Option<String>>,
{
    async fn run(settings: Settings) -> Result<(), StateError> {
        let listener = TcpListener::bind(&settings.listen).await?;
        let node = Arc::new(Self::start(settings).await?);
        tokio::spawn(Arc::clone(&node).accept(listener));

        match &*node {
            Self::Replica(replica, _) => Ok(replica.stopped().await?),
            Self::Shards(shards) => Ok(shards.stopped().await?),
            Self::Client(_) | Self::ShardsClient(_) => std::future::pending().await,
        }
    }

    async fn start(settings: Settings) -> Result<Self, Error> {
        if settings.client_only {
            return Self::connect(settings).await;
        }

        if let Some(count) = settings.shards {
            let shards = Shards::<S>::at(settings.address, settings.data)
                .cluster(settings.cluster)
                .count(count)
                .tls(settings.tls)
                .max_version(settings.version)
                .replicas(|replica| {
                    replica.snapshot_entries(SNAPSHOT_ENTRIES).limits(|limits| limits.keys = key_limits())
                })
                .serve_query::<Read>();
            return Ok(Self::Shards(shards.start().await?));
        }

        let client = Client::<S>::of(&settings.cluster).tls(settings.client_tls).lazy();
        let replica = Replica::<S>::at(settings.address, settings.data)
            .cluster(settings.cluster)
            .tls(settings.tls)
            .max_version(settings.version)
            .snapshot_entries(SNAPSHOT_ENTRIES)
            .limits(|limits| limits.keys = key_limits())
            .serve_query::<Read>();
        Ok(Self::Replica(replica.start().await?, client.connect().await?))
    }

    async fn connect(Settings { cluster, client_tls, shards, .. }: Settings) -> Result<Self, Error> {
        Ok(match shards {
            Some(_) => Self::ShardsClient(ShardsClient::<S>::of(cluster).tls(client_tls).connect().await?),
            None => Self::Client(Client::<S>::of(cluster).tls(client_tls).connect().await?),
        })
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(Arc::clone(&self).serve(stream));
        }
    }

    async fn serve(self: Arc<Self>, mut stream: TcpStream) -> Result<(), StateError> {
        let (reader, mut writer) = stream.split();
        let mut lines = BufReader::new(reader).lines();
        let mut connection = Connection::default();

        while let Some(line) = lines.next_line().await? {
            let result = tokio::select! {
                result = self.execute(serde_json::from_str(&line)?, &mut connection) => result,
                _closed = lines.next_line() => break,
            };
            let reply = match result {
                Ok(value) => json!({ "value": value }),
                Err(error) => json!({ "error": error.to_string(), "doubt": error.may_have_taken_effect() }),
            };
            writer.write_all(format!("{reply}\n").as_bytes()).await?;
        }
        Ok(())
    }

    async fn execute(&self, request: Request, connection: &mut Connection) -> Result<Value, Error> {
        match (request, self) {
            (Request::Append { key, text }, _) => {
                let handle = self.handle(&key, connection);
                if is_set("FEW_KEYS") {
                    handle.command_with_key(format!("{key} {text}"), Append { key, text }).await?;
                } else {
                    handle.command(Append { key, text }).await?;
                }
            }
            (Request::Read { key }, _) => {
                return Ok(json!(self.handle(&key, connection).query(Read(key)).await?));
            }
            (Request::Acquire { key, ttl_ms }, _) => {
                let ttl = Duration::from_millis(ttl_ms);
                connection.guard = Some(self.handle(&key, connection).lock_with_ttl(&key, ttl).await?);
                return Ok(json!(connection.guard.as_ref().map(LockGuard::token)));
            }
            (Request::Lease, _) => {
                return Ok(json!(connection.guard.as_ref().map(|guard| guard.remaining().as_secs_f64())));
            }
            (Request::Release, _) => connection.guard.take().expect("a lock is held").release().await?,
            (Request::UseClient, _) => connection.uses_client = true,
            (Request::Ready, Self::Replica(replica, _)) => replica.ready().await?,
            (Request::Ready, Self::Shards(shards)) => shards.ready().await?,
            (Request::Remove { address }, Self::Replica(replica, _)) => replica.remove(&address).await?,
            (Request::Remove { address }, Self::Shards(shards)) => shards.drain([address]).await?,
            (Request::Shutdown, Self::Replica(replica, _)) => replica.shutdown().await?,
            (Request::Shutdown, Self::Shards(shards)) => shards.shutdown().await?,
            (
                Request::Ready | Request::Remove { .. } | Request::Shutdown,
                Self::Client(_) | Self::ShardsClient(_),
            ) => {
                panic!("this request needs a node")
            }
        }
        Ok(Value::Null)
    }

    fn handle(&self, key: &str, connection: &Connection) -> &ClientHandle<S> {
        match self {
            Self::Replica(_, client) if connection.uses_client => client,
            Self::Replica(replica, _) => replica,
            Self::Shards(shards) => shards.shard(key),
            Self::Client(client) => client,
            Self::ShardsClient(client) => client.shard(key),
        }
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), StateError> {
    tracing_subscriber::fmt().with_ansi(false).init();
    let settings = std::env::args().nth(1).ok_or("usage: fault-node SETTINGS")?;
    let settings: Settings = serde_json::from_str(&settings)?;

    let result = match settings.redb {
        true => Node::<Redb<OnDisk>>::run(settings).await,
        false => Node::<InMemory>::run(settings).await,
    };
    if let Err(error) = &result {
        eprintln!("{error}");
    }

    // A return would drop the guards, and so release locks on which the test's clients still rely.
    std::process::exit(result.is_err().into())
}
