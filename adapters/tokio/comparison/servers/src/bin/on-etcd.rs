//! Clients of etcd, each with its own connection and lease.

use etcd_client::{Client, LockOptions, WatchOptions};
use load::{Arguments, Call, Load, Result, WATCHES, Watchers, check_length, leak, serve};
use servers::{LEASE, connect_all};
use tokio::sync::OnceCell;

struct Session {
    client: Client,
    lease: i64,
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    let sessions = connect_all(arguments, async |_, address| Session::open(address).await).await?;
    let session = move |call: &Call| sessions[call.caller].lock();
    let watchers = OnceCell::new();

    let run = async |load: Load| match &*load.operation {
        "put" => load.run(move |call| async move { session(&call).await.put(call).await }).await,
        "get" => load.run(move |call| async move { session(&call).await.get(call).await }).await,
        "lock" => load.run(move |call| async move { session(&call).await.lock(call.own_lock()).await }).await,
        "contended-lock" => {
            load.run(move |call| async move { session(&call).await.lock(call.shared_lock()).await }).await
        }
        "watched-put" => {
            let start = async || sessions[0].lock().await.watch(arguments.callers).await;
            let watchers = *watchers.get_or_try_init(start).await?;
            load.run(move |call| async move { session(&call).await.watched_put(call, watchers).await }).await
        }
        _ => load.unknown(),
    };
    serve(arguments, || false, run).await
}

impl Session {
    async fn open(address: &str) -> Result<Self> {
        let mut client = Client::connect([address], None).await?;
        let lease = client.lease_grant(LEASE.as_secs().cast_signed(), None).await?.id();
        Ok(Self { client, lease })
    }

    async fn put(&mut self, call: Call) -> Result {
        self.client.put(call.key().to_string(), call.value, None).await?;
        Ok(())
    }

    /// By default, a read is linearizable.
    async fn get(&mut self, call: Call) -> Result {
        let response = self.client.get(call.own_key().to_string(), None).await?;
        check_length(response.kvs().first().map_or(0, |pair| pair.value().len()), &call)
    }

    async fn lock(&mut self, name: String) -> Result {
        let grant = self.client.lock(name, Some(LockOptions::new().with_lease(self.lease))).await?;
        self.client.unlock(grant.key()).await?;
        Ok(())
    }

    /// Starts all watches on this connection.
    async fn watch(&mut self, callers: usize) -> Result<&'static Watchers> {
        let watchers = leak(Watchers::new(callers));

        for _ in 0..WATCHES {
            let options = WatchOptions::new().with_prefix();
            let mut stream = self.client.watch(Watchers::PREFIX, Some(options)).await?;
            // The first message confirms the watch, which would miss an earlier put.
            stream.message().await?;

            watchers.spawn(async move {
                while let Some(response) = stream.message().await? {
                    for pair in response.events().iter().filter_map(|event| event.kv()) {
                        watchers.on_event(pair.key_str()?)?;
                    }
                }
                Ok(())
            });
        }
        Ok(watchers)
    }

    async fn watched_put(&mut self, call: Call, watchers: &Watchers) -> Result {
        self.client.put(Watchers::key_of(call.caller), call.value, None).await?;
        watchers.seen_by_all(call.caller).await
    }
}
