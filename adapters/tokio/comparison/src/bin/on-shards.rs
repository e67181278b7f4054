//! The service as a host of three shards, or as a `ShardsClient` of such hosts.

use comparison::{Store, in_cluster};
use load::{Arguments, Call, Load, Result, leak, serve};
use quorate_tokio::{Shards, ShardsClient};

/// A host uses this many ports after its own, which `compare.py` leaves free.
const SHARDS: usize = 3;

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    match arguments.address() {
        Some(address) => run_host(arguments, address).await,
        None => run_client(arguments).await,
    }
}

async fn run_host(arguments: &Arguments, address: &str) -> Result {
    let builder = Shards::<Store>::at(address, &arguments.directory).count(SHARDS);
    let host = in_cluster!(builder, arguments).start().await?;
    host.ready().await?;

    serve(arguments, || false, async |load: Load| load.unknown()).await
}

async fn run_client(arguments: &Arguments) -> Result {
    let client = leak(ShardsClient::<Store>::of(&arguments.addresses).connect().await?);

    let put = move |call: Call| async move {
        Ok(client.shard(call.key().to_le_bytes()).command(call.put()).await?)
    };
    serve(arguments, || false, async |load: Load| load.run(put).await).await
}
