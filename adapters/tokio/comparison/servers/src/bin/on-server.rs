//! Clients of the lock server, each with its own connection and session.

use load::{Arguments, Call, Load, Result, check_length, serve};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, cmd};
use servers::{LEASE, connect_all};

struct Session {
    connection: MultiplexedConnection,
    number: u64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    let sessions = connect_all(arguments, Session::open).await?;
    let session = move |call: &Call| sessions[call.caller].lock();

    let run = async |load: Load| match &*load.operation {
        "put" => load.run(move |call| async move { session(&call).await.put(call).await }).await,
        "get" => load.run(move |call| async move { session(&call).await.get(call).await }).await,
        "lock" => load.run(move |call| async move { session(&call).await.lock(call.own_lock()).await }).await,
        "contended-lock" => {
            load.run(move |call| async move { session(&call).await.lock(call.shared_lock()).await }).await
        }
        _ => load.unknown(),
    };
    serve(arguments, || false, run).await
}

impl Session {
    async fn open(caller: usize, address: &str) -> Result<Self> {
        // A caller may wait long for a contended lock.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let client = redis::Client::open(format!("redis://{address}"))?;
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;

        let lease_ms = LEASE.as_millis() as u64;
        let number = cmd("LOCK.OPEN").arg(caller + 1).arg(lease_ms).query_async(&mut connection).await?;
        Ok(Self { connection, number })
    }

    async fn put(&mut self, call: Call) -> Result {
        Ok(cmd("SET").arg(call.key()).arg(&*call.value).exec_async(&mut self.connection).await?)
    }

    async fn get(&mut self, call: Call) -> Result {
        let value: Vec<u8> = cmd("GET").arg(call.own_key()).query_async(&mut self.connection).await?;
        check_length(value.len(), &call)
    }

    async fn lock(&mut self, name: String) -> Result {
        let Self { connection, number } = self;
        let token: u64 = cmd("LOCK.ACQUIRE").arg(*number).arg(&name).query_async(connection).await?;

        let was_held = cmd("LOCK.RELEASE").arg(*number).arg(&name).arg(token).query_async(connection).await?;
        if was_held { Ok(()) } else { Err("a lock was lost".into()) }
    }
}
