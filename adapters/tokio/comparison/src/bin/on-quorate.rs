//! The service as a `Replica` with its default settings, or as a `Client` of such replicas.

use std::time::Duration;

use bytes::Bytes;
use comparison::{Store, in_cluster};
use load::{Arguments, Call, Load, Result, check_length, leak, serve};
use quorate_tokio::{Client, ClientHandle, Query, Replica, StateError, Timestamp};
use serde::{Deserialize, Serialize};

/// The default table of keys sustains 11,000 commands a second, and the largest one with this retention
/// 700,000.
const KEY_RETENTION: Duration = Duration::from_secs(5);
const KEY_TABLE_BYTES: usize = 128 << 20;

#[derive(Serialize, Deserialize)]
struct LengthOf(u32);

impl Query<Store> for LengthOf {
    type Reply = usize;

    fn run(self, store: &Store, _: Timestamp) -> std::result::Result<usize, StateError> {
        Ok(store.0.length_of(self.0))
    }
}

#[derive(Serialize, Deserialize)]
struct ValueOf(u32);

impl Query<Store> for ValueOf {
    type Reply = Bytes;

    fn run(self, store: &Store, _: Timestamp) -> std::result::Result<Bytes, StateError> {
        Ok(Bytes::copy_from_slice(store.0.get(self.0)))
    }
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    match arguments.address() {
        Some(address) => run_node(arguments, address).await,
        None => run_client(arguments).await,
    }
}

async fn run_node(arguments: &Arguments, address: &str) -> Result {
    let mut builder = Replica::<Store>::at(address, &arguments.directory).listen(&arguments.listen);
    builder = builder.serve_clients().serve_query::<LengthOf>().serve_query::<ValueOf>();
    builder = builder.limits(|limits| {
        limits.keys.retention = KEY_RETENTION;
        limits.keys.table_bytes = KEY_TABLE_BYTES;
    });
    if let Some(certificates) = &arguments.tls {
        builder = builder.tls(certificates);
    }
    let replica = leak(in_cluster!(builder, arguments).start().await?);
    replica.ready().await?;

    let run = async |load: Load| match &*load.operation {
        "put" => load.run(move |call| put(replica, call)).await,
        "put-with-key" => load.run(move |call| put_with_key(replica, call)).await,
        "length" => load.run(move |call| read_length(replica, call)).await,
        _ => load.unknown(),
    };
    serve(arguments, || replica.status().is_leader, run).await
}

async fn run_client(arguments: &Arguments) -> Result {
    let client = leak(Client::<Store>::of(&arguments.addresses).connect().await?);

    let run = async |load: Load| match &*load.operation {
        "put" => load.run(move |call| put(client, call)).await,
        "length" => load.run(move |call| query_length(client, call)).await,
        "get" => load.run(move |call| query_value(client, call)).await,
        "lock" => load.run(move |call| lock(client, call)).await,
        _ => load.unknown(),
    };
    serve(arguments, || false, run).await
}

async fn put(handle: &ClientHandle<Store>, call: Call) -> Result {
    Ok(handle.command(call.put()).await?)
}

async fn put_with_key(handle: &ClientHandle<Store>, call: Call) -> Result {
    Ok(handle.command_with_key(call.unique_name(), call.put()).await?)
}

async fn read_length(replica: &Replica<Store>, call: Call) -> Result {
    let key = call.own_key();
    check_length(replica.read(move |store| store.0.length_of(key)).await?, &call)
}

async fn query_length(client: &Client<Store>, call: Call) -> Result {
    check_length(client.query(LengthOf(call.own_key())).await?, &call)
}

async fn query_value(client: &Client<Store>, call: Call) -> Result {
    check_length(client.query(ValueOf(call.own_key())).await?.len(), &call)
}

async fn lock(client: &Client<Store>, call: Call) -> Result {
    Ok(client.lock(&call.own_lock()).await?.release().await?)
}
