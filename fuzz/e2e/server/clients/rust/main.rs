//! Client libraries for Rust. `test_client_libraries.py` describes what the programs of this folder do.

use fred::prelude::*;
use fred::types::config::{ClusterDiscoveryPolicy, Server, ServerConfig};
use redis::aio::{ConnectionLike, ConnectionManagerConfig};
use redis::cluster::ClusterClient;
use redis::{AsyncCommands, ExistenceCheck, SetExpiry};
use rslock::{LockError, LockManager};
use std::error::Error;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

const LEASE: Duration = Duration::from_secs(60);
const LEASE_MS: u64 = LEASE.as_millis() as u64;
const TIMEOUT: Duration = Duration::from_secs(5);
const SHORT: Duration = Duration::from_millis(50);
const EXTEND: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('PEXPIRE', KEYS[1], \
    ARGV[2]) end return 0";
const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let library = &*arguments.next().ok_or("no library")?;
    let nodes: Vec<_> = arguments.map(|address| format!("redis://{address}")).collect();
    let first = nodes.first().ok_or("no nodes")?.as_str();
    match library {
        "redis-rs" => {
            // By default, it waits 500 ms for a reply. Tests run on busy machines.
            let config = ConnectionManagerConfig::new().set_response_timeout(Some(TIMEOUT));
            let connection = redis::Client::open(first)?.get_connection_manager_with_config(config).await?;
            redis_rs(library, connection).await
        }
        "redis-rs, cluster" => {
            let connection = ClusterClient::new(nodes)?.get_async_connection().await?;
            redis_rs(library, connection).await
        }
        "rslock, cluster" => rslock(library, LockManager::new_cluster(nodes)?).await,
        "fred" => fred(library, ServerConfig::new_centralized("127.0.0.1", servers(&nodes)[0].port)).await,
        "fred, cluster" => {
            let policy = ClusterDiscoveryPolicy::default();
            fred(library, ServerConfig::Clustered { hosts: servers(&nodes), policy }).await
        }
        "fred, sentinel" => {
            let service_name = "mymaster".into();
            fred(library, ServerConfig::Sentinel { hosts: servers(&nodes), service_name }).await
        }
        _ => Err("unknown library".into()),
    }
}

fn servers(nodes: &[String]) -> Vec<Server> {
    let address = |node: &String| node.trim_start_matches("redis://").to_owned();
    nodes.iter().filter_map(|node| Server::try_from(address(node)).ok()).collect()
}

/// Extends the lock until the input ends.
async fn hold(mut extend: impl AsyncFnMut() -> Result<()>) {
    let ended = Arc::new(AtomicBool::new(false));
    let input = Arc::clone(&ended);
    std::thread::spawn(move || {
        _ = io::stdin().read_to_end(&mut Vec::new());
        input.store(true, Ordering::Relaxed);
    });
    while !ended.load(Ordering::Relaxed) {
        match extend().await {
            Ok(()) => println!("extended"),
            Err(error) => eprintln!("{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

fn held(is_held: bool) -> Result<()> {
    if is_held { Ok(()) } else { Err("the lock is lost".into()) }
}

async fn redis_rs(
    library: &str,
    mut connection: impl ConnectionLike + Send + Sync + Clone + 'static,
) -> Result<()> {
    let options = redis::SetOptions::default().conditional_set(ExistenceCheck::NX);
    let lock = options.with_expiration(SetExpiry::PX(LEASE_MS));
    assert!(connection.set_options::<_, _, bool>(library, "mine", lock.clone()).await?);
    assert!(!connection.set_options::<_, _, bool>(library, "theirs", lock.clone()).await?);
    let short = format!("{library}:short");
    () = connection.pset_ex(&short, "theirs", SHORT.as_millis() as u64).await?;
    sleep(4 * SHORT).await;
    assert!(connection.set_options::<_, _, bool>(&short, "mine", lock).await?);

    let (number, list) = (format!("{library}:number"), format!("{library}:list"));
    let mut transaction = redis::pipe();
    transaction.atomic().set(&number, 1).ignore().incr(&number, 1);
    assert_eq!(transaction.query_async::<(u64,)>(&mut connection).await?, (2,));
    () = connection.rpush(&list, "element").await?;
    assert_eq!(connection.blpop::<_, (String, String)>(&list, 1.0).await?, (list, "element".into()));

    let (extend, release) = (redis::Script::new(EXTEND), redis::Script::new(RELEASE));
    hold(async || held(extend.key(library).arg("mine").arg(LEASE_MS).invoke_async(&mut connection).await?))
        .await;
    held(release.key(library).arg("mine").invoke_async(&mut connection).await?)
}

async fn rslock(library: &str, locks: LockManager) -> Result<()> {
    let mut lock = locks.acquire_no_guard(library, LEASE).await?;
    assert!(matches!(locks.lock(library, LEASE).await, Err(LockError::Unavailable)));
    hold(async || match locks.extend(&lock, LEASE).await {
        Ok(extended) => {
            lock = extended;
            Ok(())
        }
        Err(error) => {
            // It gives the lock back if it cannot extend it.
            lock = locks.acquire_no_guard(library, LEASE).await?;
            Err(error.into())
        }
    })
    .await;
    locks.unlock(&lock).await;
    locks.acquire_no_guard(library, LEASE).await?;
    Ok(())
}

async fn fred(library: &str, server: ServerConfig) -> Result<()> {
    let mut builder = Builder::from_config(Config { server, ..Config::default() });
    builder.set_policy(ReconnectPolicy::new_constant(0, 100));
    let client = builder.build()?;
    client.init().await?;
    let lock = async |key: &str, value: &str, milliseconds| {
        let expiration = Some(Expiration::PX(milliseconds));
        let reply: Option<String> = client.set(key, value, expiration, Some(SetOptions::NX), false).await?;
        Result::Ok(reply.is_some())
    };
    assert!(lock(library, "mine", LEASE_MS as i64).await?);
    assert!(!lock(library, "theirs", LEASE_MS as i64).await?);
    let short = format!("{library}:short");
    assert!(lock(&short, "theirs", SHORT.as_millis() as i64).await?);
    sleep(4 * SHORT).await;
    assert!(lock(&short, "mine", SHORT.as_millis() as i64).await?);

    let (number, list) = (format!("{library}:number"), format!("{library}:list"));
    let transaction = client.multi();
    () = transaction.set(&number, 1, None, None, false).await?;
    () = transaction.incr(&number).await?;
    assert_eq!(transaction.exec::<(String, u64)>(true).await?, ("OK".into(), 2));
    () = client.rpush(&list, "element").await?;
    assert_eq!(client.blpop::<(String, String), _>(&list, 1.0).await?, (list, "element".into()));
    let subscriber = builder.build_subscriber_client()?;
    subscriber.init().await?;
    let mut messages = subscriber.message_rx();
    subscriber.subscribe(library).await?;
    // That does not wait for the confirmation, before which the subscription has not begun.
    while messages.is_empty() {
        () = client.publish(library, "hello").await?;
        sleep(SHORT).await;
    }
    assert_eq!(messages.recv().await?.value, "hello".into());

    hold(async || held(client.eval(EXTEND, library, vec!["mine".to_owned(), LEASE_MS.to_string()]).await?))
        .await;
    held(client.eval(RELEASE, library, "mine").await?)
}
